//! Generates the code that runs before the body and builds the key, the options and the runtime's
//! `Call`.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens, quote_spanned};
use syn::spanned::Spanned;
use syn::{Expr, Pat, PatIdent, Path};

use crate::check::Spec;
use crate::check::fingerprint::{Comparison, Fingerprint, Parameter};
use crate::check::key::{Key, Keys};
use crate::check::options::Value;
use crate::kind::Kind;
use crate::parse::function::{Binding, Function};
use crate::parse::template::{Piece, Placeholder};
use crate::parse::words::Word;
use crate::syntax::params::{self, Param};
use crate::syntax::types;

/// How the generated code uses the call that [`bind`] builds.
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Usage {
    /// Whether a `LeaseSource` is taken from the call, which must then be mutable.
    pub(crate) needs_lease: bool,
    /// The method call that places this attribute among the others, if there are any.
    pub(crate) position: Option<TokenStream>,
    /// Whether the function can hold this attribute's lock in a transaction.
    pub(crate) can_hold: bool,
    /// Whether to omit the warning that advises `on_drop` when a plain call is dropped.
    pub(crate) is_quiet_on_drop: bool,
    /// Whether the function has `on_drop = cancel`, and none of its attributes has `finish`.
    pub(crate) cancels_on_drop: bool,
}

// Input:
//     key = "order:<id>", retry = self.retry
//
// Output:
//     let __distlock_key = KEY;
//     let __distlock_options = OPTIONS;
//     let __distlock_call =
//         Call::new(Option::None, __distlock_key, __distlock_options, site!("pay", "order:*"));
//
/// Generates the statements that bind `__distlock_call`. They only borrow the parameters.
///
/// Each of the user's expressions gets its own statement. Its temporaries live until the statement
/// ends, and would otherwise be held across an `.await` in the next expression.
pub(crate) fn bind(
    function: &Function,
    params: &[Param],
    spec: &Spec,
    usage: &Usage,
) -> TokenStream {
    let Spec { krate, .. } = spec;
    let name = function.name().to_string();
    let manager = manager(spec);
    let key = keys(spec);
    let classes = classes(&spec.keys);
    let (late_options, options) = options(spec);

    let here = spec
        .is_idempotent()
        .then(|| quote_mixed!(.in_function(|| ())));
    let result_name = spec.name.as_ref().map(|name| quote_mixed!(.name(#name)));
    let fingerprint = spec
        .fingerprint
        .as_ref()
        .map(|values| fingerprint(values, krate));

    // Tell the runtime about a borrowed transaction only if it can end up holding the lock.
    let transaction = if let Some(name) = borrowed_transaction(function)
        && usage.can_hold
    {
        Some(quote_mixed!(.in_transaction(&*#name)))
    } else {
        None
    };

    let position = &usage.position;
    let quiet =
        (usage.is_quiet_on_drop && !spec.is_idempotent()).then(|| quote_mixed!(.quiet_on_drop()));
    let cancel = usage
        .cancels_on_drop
        .then(|| quote_mixed!(.cancel_on_drop()));

    let call = quote_mixed! {
        #krate::__private::Call::new(
            #manager,
            __distlock_key,
            #options,
            #krate::__private::site!(#name #(, #classes)*),
        )
        #here
        #result_name
        #fingerprint
        #position
        #quiet
        #cancel
        #transaction
    };

    let before = quote_mixed!(#key #late_options);
    let mentions = spec.mentions();
    let mutable = usage.needs_lease.then(|| quote_mixed!(mut));
    if !params::needs_bindings(params, &mentions) {
        return quote_mixed!(#before let #mutable __distlock_call = #call;);
    }

    let call = params::with_bindings(quote_mixed!({ #before #call }), params, &mentions);
    quote_mixed!(let #mutable __distlock_call = #call;)
}

/// Returns the name of the first parameter that is a reference to a database transaction.
fn borrowed_transaction(function: &Function) -> Option<&Ident> {
    params::typed(&function.sig).find_map(|typed| {
        let Pat::Ident(PatIdent { ident, .. }) = &*typed.pat else {
            return None;
        };
        // Skip a parameter that a `#[cfg]` might remove, or that is marked as unused.
        let is_usable = typed.attrs.is_empty() && !ident.to_string().starts_with('_');
        (is_usable && types::is_transaction_reference(&typed.ty)).then_some(ident)
    })
}

/// Returns the *class* of each key, which is its template with `*` for each placeholder, such as
/// `order:*`. The runtime uses classes to check the order in which locks are acquired.
///
/// A key without literal text gets a class that is unique to its source line, because we can't tell
/// whether two functions lock the same kind of key.
fn classes(keys: &Keys) -> Vec<TokenStream> {
    let unique = |text: String| {
        quote_mixed!(::core::concat!(#text, " at ", ::core::file!(), ":", ::core::line!()))
    };
    let class = |key: &Key| match key {
        Key::Template(pieces) => {
            if let [Piece::Placeholder(only)] = &pieces[..] {
                return unique(only.shown.clone());
            }

            let text = pieces.iter().map(|piece| {
                if let Piece::Literal(text) = piece {
                    text
                } else {
                    "*"
                }
            });
            text.collect::<String>().into_token_stream()
        }
        Key::Expression(expr) => unique(expr.to_token_stream().to_string()),
    };

    match keys {
        Keys::Expression(expr) => vec![unique(expr.to_token_stream().to_string())],
        keys => keys.each().iter().map(class).collect(),
    }
}

// Input:
//     fingerprint = (amount, currency)
//
// Output:
//     .fingerprint(&(&amount, &currency))
//
/// Generates the call that sets the fingerprint. Each element of a tuple is borrowed, so that none
/// is moved.
///
/// The default fingerprint passes the parameters twice: by name, and as the single value or tuple
/// that a user would write in `fingerprint`. The second form lets `#[once]` and
/// `#[distributed_lock]` replay each other's results.
fn fingerprint(values: &Fingerprint, krate: &Path) -> TokenStream {
    match values {
        Fingerprint::Expression(expr) => {
            let place = Span::mixed_site().located_at(expr.span());
            if let Expr::Tuple(tuple) = expr {
                let parts = tuple.elems.iter().map(|part| operand(part, place));
                return quote_spanned!(place=> .fingerprint(&(#(&#parts,)*)));
            }

            let expr = operand(expr, place);
            quote_spanned!(place=> .fingerprint(&#expr))
        }
        Fingerprint::Parameters(parameters) => {
            let required: Vec<_> = parameters
                .iter()
                .filter(|parameter| parameter.comparison == Comparison::Required)
                .collect();
            let is_tuple = required.len() > 1
                || required
                    .iter()
                    .any(|one| !one.binding.conditions.is_empty());

            let arguments = parameters.iter().map(|one| argument(one, krate));
            quote_mixed!(.parameters(&mut [#(#arguments),*], #is_tuple))
        }
    }
}

// Input:
//     cents: u64
//
// Output:
//     Parameter::of(&cents).required(Argument::new("cents", Role::Compared))
//
/// Generates one parameter's part of the default fingerprint. If the type isn't serializable, the
/// compiler's error points to the parameter.
fn argument(parameter: &Parameter, krate: &Path) -> TokenStream {
    let Binding {
        name,
        attrs,
        conditions,
        ..
    } = &parameter.binding;
    let place = Span::mixed_site().located_at(name.span());
    let private = private(krate, place);

    let (role, method) = match parameter.comparison {
        Comparison::Required => ("Compared", "required"),
        Comparison::InKey => ("InKey", "in_key"),
        Comparison::AmountInKey => ("InKey", "required"),
        Comparison::IdInKey | Comparison::Needless => ("InKey", "optional"),
        Comparison::Skipped => ("Skipped", "optional"),
    };
    let [role, method] = [role, method].map(|name| Ident::new(name, place));

    let text = &parameter.name;
    let secret = parameter.is_secret().then(|| quote_mixed!(.secret()));
    let argument = quote_mixed!(#private::Argument::new(#text, #private::Role::#role)#secret);

    if !parameter.is_read() {
        return quote_mixed!(#(#conditions)* #argument);
    }

    let value = if text.starts_with('_') {
        quote_spanned!(place=> { #[allow(clippy::used_underscore_binding)] &#name })
    } else {
        quote_spanned!(place=> &#name)
    };
    let argument = quote_spanned!(place=> #private::Parameter::of(#value).#method(#argument));

    if parameter.comparison == Comparison::InKey {
        // Let an `#[allow]` on the parameter silence the warning about a missing `Serialize`.
        let allowed = attrs.iter().filter(|attr| attr.path().is_ident("allow"));
        return quote_mixed!(#(#conditions)* #(#allowed)* #argument);
    }

    quote_mixed!(#(#conditions)* #argument)
}

/// Returns the path `distlock::__private`, located at `place`. The compiler reports errors in a
/// call at the start of the function's path, so this makes them point to `place`.
pub(crate) fn private(krate: &Path, place: Span) -> TokenStream {
    let krate = krate.to_token_stream().into_iter().map(|mut token| {
        token.set_span(token.span().located_at(place));
        token
    });
    quote_spanned!(place=> #(#krate)*::__private)
}

/// Generates the lock manager argument. If the user didn't set `manager`, the argument is `None`,
/// which selects the lock manager that is in scope at run time.
fn manager(Spec { krate, manager, .. }: &Spec) -> TokenStream {
    let Some(manager) = manager else {
        return quote_mixed!(#krate::__private::Option::None);
    };

    let place = Span::mixed_site().located_at(manager.span());
    let private = private(krate, place);
    let manager = operand(manager, place);
    quote_spanned!(place=> #private::use_manager(&#manager))
}

/// Returns `expr`, in parentheses if an operator such as `&` or `.await` may need them.
pub(crate) fn operand(expr: &Expr, place: Span) -> TokenStream {
    match expr {
        Expr::Path(_)
        | Expr::Field(_)
        | Expr::MethodCall(_)
        | Expr::Call(_)
        | Expr::Macro(_)
        | Expr::Paren(_) => expr.to_token_stream(),
        expr => quote_spanned!(place=> (#expr)),
    }
}

// Input:
//     ["account:<from>", "account:<to>"]
//
// Output:
//     let __distlock_key = keys([
//         { let __distlock_key = KEY; __distlock_key },
//         { let __distlock_key = KEY; __distlock_key },
//     ]);
//
/// Generates the statements that bind `__distlock_key` to one key or to several.
fn keys(Spec { krate, keys, .. }: &Spec) -> TokenStream {
    match keys {
        Keys::One(one) => key(krate, one),
        Keys::Listed(list) => {
            let list = list.iter().map(|one| key(krate, one));
            quote_mixed! {
                let __distlock_key = #krate::__private::keys([#({ #list __distlock_key }),*]);
            }
        }
        Keys::Expression(expr) => {
            let place = Span::mixed_site().located_at(expr.span());
            let private = private(krate, place);
            let keys = quote_spanned!(place=> #private::keys_of(#expr));
            quote_mixed!(let __distlock_key = #keys;)
        }
    }
}

// Input:
//     "order:<order.id>/{shard:02}"
//
// Output:
//     let __distlock_key = KeyBuilder::new()
//         .literal("order:")
//         .value("order.id", &order.id, '/')
//         .literal("/");
//     let __distlock_key = __distlock_key
//         .last_value("shard", &format_args!("{:02}", shard))
//         .finish();
//
/// Generates the statements that bind `__distlock_key` to one key.
pub(crate) fn key(krate: &Path, key: &Key) -> TokenStream {
    match key {
        Key::Expression(expr) => {
            let place = Span::mixed_site().located_at(expr.span());
            let private = private(krate, place);
            let expr = operand(expr, place);
            let key = quote_spanned!(place=> #private::key_of(&#expr));
            quote_mixed!(let __distlock_key = #key;)
        }
        Key::Template(pieces) => {
            let mut statements =
                quote_mixed!(let __distlock_key = #krate::__private::KeyBuilder::new());
            for (at, piece) in pieces.iter().enumerate() {
                let (before, after) = pieces.split_at(at);
                let is_value = |piece: &Piece| matches!(piece, Piece::Placeholder(_));
                // One statement for each placeholder, so that its temporaries are dropped before
                // the next one is evaluated.
                if is_value(piece) && before.iter().any(is_value) {
                    statements.extend(quote_mixed!(; let __distlock_key = __distlock_key));
                }
                statements.extend(key_piece(krate, piece, after.get(1)));
            }

            quote_mixed!(#statements.finish();)
        }
    }
}

/// Generates the `KeyBuilder` call for one piece. A value is passed with the character that follows
/// it in the template.
fn key_piece(krate: &Path, piece: &Piece, next: Option<&Piece>) -> TokenStream {
    match piece {
        Piece::Literal(text) => quote_mixed!(.literal(#text)),
        Piece::Placeholder(Placeholder {
            text, expr, format, ..
        }) => {
            let place = Span::mixed_site().located_at(format.span());
            let value = if format.value() == "{}" {
                operand(expr, place)
            } else {
                quote_mixed!(#krate::__private::format_args!(#format, #expr))
            };

            let value = quote_spanned!(place=> #text, &#value);
            if let Some(Piece::Literal(text)) = next {
                let next = text.chars().next();
                quote_mixed!(.value(#value, #next))
            } else {
                quote_mixed!(.last_value(#value))
            }
        }
    }
}

// Input:
//     ttl = "30s", retry = self.retry
//
// Output:
//     let __distlock_options = const { Options::new().ttl(Duration::from_millis(30000)) };
//     let __distlock_options = __distlock_options.retry(self.retry);
// and
//     __distlock_options
//
/// Returns the statements that build the options, and an expression that evaluates to those
/// options. Literal options are set in a `const` block, so they don't need a statement.
fn options(
    Spec {
        kind,
        krate,
        options,
        fencing_token,
        at_most_once,
        ..
    }: &Spec,
) -> (TokenStream, TokenStream) {
    let mut constant = TokenStream::new();
    let mut late = TokenStream::new();

    if fencing_token.is_some() {
        constant.extend(quote_mixed!(.fencing_token(true)));
    }
    if at_most_once.is_some() {
        constant.extend(quote_mixed!(.at_most_once()));
    }
    if *kind == Kind::Once {
        constant.extend(quote_mixed!(.wait_out_a_crash()));
    }

    for (name, value) in options {
        let name = Ident::new(
            &name.to_string(),
            Span::mixed_site().located_at(name.span()),
        );
        let set = option_value(krate, value);
        let set = quote_mixed!(.#name(#set));
        match value {
            Value::Expression(_) => {
                late.extend(quote_mixed!(let __distlock_options = __distlock_options #set;));
            }
            _ => constant.extend(set),
        }
    }

    let constant = quote_mixed!(const { #krate::__private::Options::new()#constant });
    if late.is_empty() {
        return (late, constant);
    }

    let statements = quote_mixed!(let __distlock_options = #constant; #late);
    (statements, quote_mixed!(__distlock_options))
}

/// Generates the argument for an option's setter.
pub(crate) fn option_value(krate: &Path, value: &Value) -> TokenStream {
    match value {
        Value::Millis(millis) => {
            quote_mixed!(#krate::__private::Duration::from_millis(#millis))
        }
        Value::Count(count) => count.to_token_stream(),
        Value::Flag(flag) => flag.to_token_stream(),
        Value::Delays(first, max) => {
            quote_mixed!(#krate::__private::Backoff::from_millis(#first, #max))
        }
        Value::Word(word) => {
            let variant = variant(*word);
            quote_mixed!(#krate::__private::#variant)
        }
        Value::Expression(expr) => expr.to_token_stream(),
    }
}

/// Returns the path of the runtime's enum variant for `word`.
fn variant(word: Word) -> TokenStream {
    match word {
        Word::Cancel => quote_mixed!(OnLost::Cancel),
        Word::Finish => quote_mixed!(OnLost::Finish),
        Word::Confirmed => quote_mixed!(Release::Confirmed),
        Word::Background => quote_mixed!(Release::Background),
        Word::Exclusive => quote_mixed!(Mode::Exclusive),
        Word::Read => quote_mixed!(Mode::Read),
        Word::Write => quote_mixed!(Mode::Write),
    }
}

/// Generates the message of the error in `returned`, which is a reference to a function's output.
pub(crate) fn error_text(private: &TokenStream, returned: &TokenStream) -> TokenStream {
    quote_mixed!({
        use #private::{ByDebug as _, ByDisplay as _, ByError as _, ByNothing as _, ByPointer as _};
        (&&&&&#private::Output(#returned)).error_text()
    })
}
