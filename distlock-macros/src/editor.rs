//! The expansion for rust-analyzer, which never runs the code that it expands.
//!
//! To answer a request about a token, rust-analyzer uses every token in the expansion that has the
//! same location. In the expansion for the compiler, generated code reuses the user's locations to
//! improve error messages, so a hover would show our internals. In this expansion, the function
//! stays as it was written, and each argument becomes ordinary code at the start of its body.
//!
//! To offer completions, rust-analyzer expands the macro twice: once as written, and once with a
//! marker word at the cursor. The two expansions must be identical up to the cursor. For that
//! reason, the code for an argument doesn't depend on whether any argument is valid, and errors are
//! emitted after the function.
//!
//! The editor offers no completions inside a key template.

mod arguments;
mod choice;
mod hover;

use std::sync::LazyLock;

use proc_macro2::{Delimiter, Group, Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::ext::IdentExt;
use syn::parse::Parser;

use self::arguments::Argument;
use self::choice::{blank, choice};
use self::hover::{JOB_PAGE, LOCK_PAGE, describe};
use crate::check::rules;
use crate::expand::returned;
use crate::kind::Kind;
use crate::parse::function::Function;
use crate::parse::names::{JOB, LOCK};
use crate::parse::words::{MODE, ON_DROP, ON_LOST, RELEASE};

/// The attribute that is being expanded.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Attribute {
    Lock(Kind),
    Scheduled,
}

/// Returns whether this macro is running in rust-analyzer.
///
/// We check the executable's name because a macro can't read `cfg(rust_analyzer)`, and emitting
/// extra code behind that `cfg` would slow down every build.
pub(crate) fn is_rust_analyzer() -> bool {
    static IS_RUST_ANALYZER: LazyLock<bool> = LazyLock::new(|| {
        let program = std::env::current_exe().unwrap_or_default();
        let name = program.file_name().unwrap_or_default();
        name.to_string_lossy().starts_with("rust-analyzer")
    });
    *IS_RUST_ANALYZER
}

// Input:
//     #[distributed_lock(key = order., lease = lease, fenc)]
//     async fn pay(order: Order) -> Result<Receipt, PayError> { BODY }
//
// Output:
//     async fn pay(order: Order) -> Result<Receipt, PayError> {
//         let _ = { Names { key: (), lease: (), fenc: (), ..ANY }; struct Names { .. } };
//         let lease: Lease = ANY;
//         let _ = async { let _ = (order.); };
//         BODY
//     }
//     compile_error!(..);
//
/// Generates the function without its lock, followed by `error`.
pub(crate) fn expand(
    attribute: Attribute,
    args: TokenStream,
    item: &TokenStream,
    error: Option<syn::Error>,
) -> TokenStream {
    let error = error.map(syn::Error::into_compile_error);
    let Ok(mut function) = syn::parse2::<Function>(item.clone()) else {
        return quote!(#item #error);
    };

    let arguments = arguments::split(args);
    let krate = arguments.iter().find(|argument| argument.name == "crate");
    let krate = krate.map_or_else(|| quote!(::distlock), |it| it.value.clone());
    let private = quote_mixed!(#krate::__private);

    let names = names(attribute, &arguments);
    let variables = arguments.iter().filter_map(|it| variable(it, &private));
    let patterns = hidden_patterns(&function);
    let values = arguments
        .iter()
        .map(|argument| value(attribute, argument, &function, &private));

    // The generated function acquires no lock, so add a constant that panics if a real compiler
    // evaluates it. We can't use `compile_error!`, because RustRover would display the error: it
    // loads macros the same way as rust-analyzer, but doesn't set `cfg(rust_analyzer)`.
    let body = &function.body;
    function.body = quote_mixed! {
        #[cfg(not(rust_analyzer))]
        const _: () = ::core::panic!(
            "distlock mistook the compiler for rust-analyzer because of its executable's name"
        );
        #names
        #(#variables)*
        let _ = async { #patterns #(#values)* };
        #body
    };
    quote!(#function #error)
}

/// Generates the code that lets rust-analyzer complete argument names.
fn names(attribute: Attribute, arguments: &[Argument]) -> TokenStream {
    let (mut offered, page): (Vec<_>, _) = match attribute {
        Attribute::Lock(_) => (LOCK.all().collect(), LOCK_PAGE),
        Attribute::Scheduled => (JOB.all().collect(), JOB_PAGE),
    };
    if attribute == Attribute::Lock(Kind::Once) {
        offered.retain(|name| !matches!(*name, "permits" | "min_hold"));
    }

    let written = arguments.iter().map(|argument| argument.name.clone());
    choice(&offered, written, |name| describe(name, page))
}

/// Generates the variable that an argument such as `lease = lease` declares for the body.
fn variable(argument: &Argument, private: &TokenStream) -> Option<TokenStream> {
    let ty = match argument.name.to_string().as_str() {
        "lease" => quote_mixed!(#private::Lease),
        "fencing_token" => quote_mixed!(#private::FencingToken),
        "due" => quote_mixed!(::std::time::SystemTime),
        _ => return None,
    };

    let name: Ident = syn::parse2(argument.value.clone()).ok()?;
    let any = any_value();
    Some(quote_mixed!(let #name: #ty = #any;))
}

/// Binds the parameter patterns that `#[async_trait]` moved into the body, so that the attribute's
/// arguments can use their variables.
fn hidden_patterns(function: &Function) -> TokenStream {
    let bindings = function.hidden.iter().map(|(name, pattern)| {
        let name = Ident::new(
            &name.to_string(),
            name.span().located_at(Span::mixed_site()),
        );
        quote_mixed!(let #pattern = #name;)
    });
    bindings.collect()
}

/// Generates the code that lets rust-analyzer complete an argument's value.
fn value(
    attribute: Attribute,
    argument: &Argument,
    function: &Function,
    private: &TokenStream,
) -> TokenStream {
    let Argument { name, value } = argument;
    let options = [ON_LOST, ON_DROP, RELEASE, MODE];
    if let Some(words) = options.iter().find(|words| name == words.option) {
        let mut offered: Vec<_> = words.all().collect();
        if attribute == Attribute::Lock(Kind::Once) {
            offered.retain(|word| *word != "read");
        }

        let written = Ident::parse_any.parse2(value.clone());
        return choice(&offered, [written.unwrap_or_else(|_| blank())], |_| {
            describe(words.option, LOCK_PAGE)
        });
    }

    let output = returned(function).map_or_else(|| quote!(()), ToTokens::into_token_stream);
    match name.to_string().as_str() {
        "lease" | "fencing_token" | "due" | "crate" => TokenStream::new(),
        "allow" => allowed_rules(value),
        "definite" => definite(value, &output),
        "or_else" => quote_mixed! {
            ::core::option::Option::None::<#private::LockError>.map::<#output, _>(#value);
        },
        _ => {
            let value = list_elements(value).unwrap_or_else(|| value.clone());
            quote_mixed!(let _ = (#value);)
        }
    }
}

/// Generates the code that lets rust-analyzer complete the rules in `allow(..)`.
fn allowed_rules(value: &TokenStream) -> TokenStream {
    let list = syn::parse2::<Group>(value.clone()).map(|list| list.stream());
    let written = arguments::split(list.unwrap_or_default()).into_iter();

    let offered: Vec<_> = rules::names().collect();
    choice(&offered, written.map(|rule| rule.name), |rule| {
        describe(rule, LOCK_PAGE)
    })
}

/// Generates a match on the function's result, with the pattern and the guard in `value`.
fn definite(value: &TokenStream, output: &TokenStream) -> TokenStream {
    let mut tokens = value.clone().into_iter().peekable();
    let is_pattern = |token: &TokenTree| !matches!(token, TokenTree::Ident(word) if word == "if");
    let pattern: TokenStream = std::iter::from_fn(|| tokens.next_if(is_pattern)).collect();
    let guard: TokenStream = tokens.collect();

    quote_mixed! {
        match &::core::option::Option::None::<#output>.unwrap() {
            ::core::result::Result::Err(#pattern) #guard => {}
            _ => {}
        }
    }
}

/// Returns the elements of `[a, b]` without the brackets. The elements of `keys` may have different
/// types, so they can't be emitted as an array.
fn list_elements(value: &TokenStream) -> Option<TokenStream> {
    let list: Group = syn::parse2(value.clone()).ok()?;
    let is_repetition = syn::parse2::<syn::ExprRepeat>(value.clone()).is_ok();
    (list.delimiter() == Delimiter::Bracket && !is_repetition).then(|| list.stream())
}

/// Generates an expression that type-checks as any type, without making later code unreachable.
fn any_value() -> TokenStream {
    quote_mixed!(::core::option::Option::None.unwrap())
}
