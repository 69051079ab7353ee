//! Generates the function that runs its body at each due time. This stage can't fail.

use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote_spanned};
use syn::spanned::Spanned;
use syn::{Path, Receiver};

use super::{Schedule, Times, cron};
use crate::check::Spec;
use crate::expand::call::{self, operand, option_value, private};
use crate::expand::{braces, neighbours, output_span, return_type_hint, two_statements, warnings};
use crate::parse::function::Function;
use crate::syntax::hygiene::map_group;
use crate::syntax::mentions::Mentions;
use crate::syntax::params::{self, Param};
use crate::syntax::{returning, types};

// Input:
//     #[scheduled(key = "report", every = "1h", due = due)]
//     async fn report(db: Db) -> Result<(), ReportError> { BODY }
//
// Output, with `::distlock::__private::` before every name that is not the user's:
//     async fn report(db: Db) -> Result<(), ReportError> {
//         let __distlock_call = CALL;
//         let __distlock_schedule = every(Duration::from_millis(3600000));
//         let mut db = db;
//         schedule(__distlock_call, __distlock_schedule, job_functions(), |__distlock_run| {
//             let __distlock_run = Owned(__distlock_run);
//             let db = Owned::clone_of(&mut db);
//             async {{
//                 let __distlock_run = __distlock_run.take();
//                 let due = __distlock_run.due;
//                 let db = db.take();
//                 { ; BODY }
//             }}
//         }, |__distlock_returned| ERROR_TEXT)
//         .await
//     }
//
/// Generates the scheduled function. Each run gets its own clones of the arguments.
pub(super) fn expand(mut function: Function, spec: &Spec, schedule: &Schedule) -> TokenStream {
    let krate = &spec.krate;

    // Inspect the user's patterns first, because `neighbours::params` may replace them with names.
    let mut used = spec.used(&function);
    let (params, warning) = neighbours::params(&mut function, krate, params::borrows_mutably);

    let too_often = match &schedule.times {
        Times::Cron { expression, .. } => cron::too_often(expression)
            .map(|name| warnings::warning(krate, name, expression.span(), &[])),
        Times::Every(_) => None,
    };

    let usage = call::Usage {
        needs_lease: false,
        position: None,
        can_hold: spec.lease.is_some(),
        is_quiet_on_drop: false,
        cancels_on_drop: false,
    };
    let call = call::bind(&function, &params, spec, &usage);

    let make_schedule = make_schedule(schedule, krate);
    let due = schedule.due.as_slice();
    let schedule_mentions = Mentions::of(make_schedule.clone());
    let make_schedule = params::with_bindings(make_schedule, &params, &schedule_mentions);
    used.extend(schedule_mentions);

    let Clones {
        mut before,
        mut in_closure,
        mut in_block,
    } = clone_all(&params, krate);
    if let Some(receiver) = own_self(&mut function) {
        before.extend(quote_mixed! {
            let mut __distlock_self = ::core::clone::Clone::clone(&#receiver);
        });
        in_closure.extend(quote_mixed! {
            let __distlock_self = #krate::__private::Owned::clone_of(&mut __distlock_self);
        });
        in_block.extend(quote_mixed!(let __distlock_self = __distlock_self.take();));
    }

    let moves = params::move_all(&function.sig, &params, &used);
    let lease = spec.lease.as_slice();
    let token = spec.fencing_token.as_slice();
    let declared = return_type_hint(returning::declared(&function.sig.output), krate);
    let body = braces(&function, two_statements(&function.body));
    let block = quote_mixed!({
        #declared
        let __distlock_run = __distlock_run.take();
        #(let #due = __distlock_run.due;)*
        #(let #token = #krate::__private::fencing_token(__distlock_run.lease.clone());)*
        #(let #lease = __distlock_run.lease;)*
        #in_block
        #moves
        #body
    });
    let block = braces(&function, block);

    // Reuse the user's `async` token, so that coverage tools count the closing brace after each run
    // instead of only at shutdown.
    let asyncness = function.sig.asyncness;
    let run = quote_mixed! {
        |__distlock_run| {
            let __distlock_run = #krate::__private::Owned(__distlock_run);
            #in_closure
            #asyncness #block
        }
    };

    let place = output_span(&function);
    let private = private(krate, place);
    let functions = if let Some(or_else) = &spec.or_else {
        // Make `or_else` a `move` closure. It can't borrow the parameters, because the closure that
        // starts each run already borrows them.
        let or_else = returning::owning(or_else);
        quote_spanned!(place=> #private::job_or_else(#or_else))
    } else {
        quote_spanned!(place=> #private::job_functions())
    };

    let error_text = call::error_text(
        &call::private(krate, Span::mixed_site()),
        &quote_mixed!(__distlock_returned),
    );
    let error_text = quote_mixed!(|__distlock_returned| #error_text);
    let run = quote_spanned! {place=>
        #private::schedule(__distlock_call, __distlock_schedule, #functions, #run, #error_text).await
    };
    function.body = quote_mixed!(#warning #too_often #call let __distlock_schedule = #make_schedule; #before #run);
    function.into_token_stream()
}

/// The statements that give each run of a job its own arguments.
#[derive(Default)]
struct Clones {
    /// `let mut db = db;`, before the closure. This lets the closure borrow the argument mutably,
    /// which makes the closure `Send` even if the argument isn't `Sync`.
    before: TokenStream,
    /// `let db = Owned::clone_of(&mut db);`, in the closure.
    in_closure: TokenStream,
    /// `let db = db.take();`, in the closure's async block.
    in_block: TokenStream,
}

fn clone_all(params: &[Param], krate: &Path) -> Clones {
    let mut clones = Clones::default();
    for Param { attrs, ident, .. } in params {
        let place = Span::mixed_site().located_at(ident.span());
        let conditions = attrs.iter().filter(|attr| attr.path().is_ident("cfg"));
        let attrs =
            quote_spanned!(place=> #(#conditions)* #[allow(clippy::used_underscore_binding)]);
        let private = private(krate, place);

        clones
            .before
            .extend(quote_spanned!(place=> #attrs let mut #ident = { #ident };));
        clones.in_closure.extend(
            quote_spanned!(place=> #attrs let #ident = #private::Owned::clone_of(&mut #ident);),
        );
        clones
            .in_block
            .extend(quote_spanned!(place=> #attrs let #ident = #ident.take();));
    }
    clones
}

/// Returns whether the whole body compiles inside an `async move` block, such as the one that
/// `#[instrument]` creates. The body won't compile if the first run moves a `self` that later runs
/// need.
pub(super) fn runs_can_move_self(function: &Function) -> bool {
    let Some(receiver) = function.sig.receiver() else {
        return true;
    };

    if types::is_by_reference(receiver) {
        return true;
    }

    is_shared(receiver) && can_rename_self(function.body.clone())
}

fn is_shared(receiver: &Receiver) -> bool {
    let mut tokens = receiver.to_token_stream().into_iter();
    tokens.any(|token| matches!(token, TokenTree::Ident(it) if it == "Arc" || it == "Rc"))
}

/// Returns whether [`rename_moved_self`] would find every `self`. That function stops at a nested
/// `fn`, and doesn't look inside format strings.
fn can_rename_self(tokens: TokenStream) -> bool {
    tokens.into_iter().all(|token| match token {
        TokenTree::Group(group) => can_rename_self(group.stream()),
        TokenTree::Ident(word) => word != "fn",
        TokenTree::Literal(text) => !text.to_string().contains("{self"),
        TokenTree::Punct(_) => true,
    })
}

// Input:
//     async fn report(self: Arc<Self>) { spawn(async move { self.write() }); }
//
// Output:
//     async fn report(self: Arc<Self>) { spawn(async move { __distlock_self.write() }); }
//
/// Renames `self` in `move` closures and blocks if the receiver is an `Arc` or an `Rc`, so that
/// each run can move its own clone. The clone needs a new name because `self` can't be rebound.
/// Returns the receiver's token if anything was renamed.
fn own_self(function: &mut Function) -> Option<Ident> {
    let receiver = function.sig.receiver()?;
    let name = Ident::new("self", receiver.self_token.span);

    let mut is_renamed = false;
    if is_shared(receiver) {
        let body = std::mem::take(&mut function.body);
        function.body = rename_moved_self(body, /* is_in_move */ false, &mut is_renamed);
    }

    is_renamed.then_some(name)
}

/// Renames `self` from each `move` to the end of its statement. Stops at a nested `fn`, which has
/// its own `self`.
fn rename_moved_self(tokens: TokenStream, is_in_move: bool, is_renamed: &mut bool) -> TokenStream {
    let mut tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let mut is_moved = is_in_move;
    let mut rest = tokens.iter_mut().peekable();
    while let Some(token) = rest.next() {
        let is_path = matches!(rest.peek(), Some(TokenTree::Punct(next)) if next.as_char() == ':');
        match token {
            TokenTree::Ident(word) if word == "fn" => break,
            // Don't rename the `self` in `use std::io::{self, Write};`, which refers to a module.
            TokenTree::Ident(word) if word == "use" => is_moved = false,
            TokenTree::Ident(word) if word == "move" => is_moved = true,
            TokenTree::Ident(word) if word == "self" && is_moved && !is_path => {
                *word = Ident::new(
                    "__distlock_self",
                    Span::mixed_site().located_at(word.span()),
                );
                *is_renamed = true;
            }
            TokenTree::Punct(end) if end.as_char() == ';' => is_moved = is_in_move,
            TokenTree::Group(group) => {
                *group = map_group(group, |tokens| {
                    rename_moved_self(tokens, is_moved, is_renamed)
                });
            }
            _ => {}
        }
    }

    tokens.into_iter().collect()
}

/// Generates the expression that builds the runtime's `Schedule`.
fn make_schedule(Schedule { times, options, .. }: &Schedule, krate: &Path) -> TokenStream {
    let times = match times {
        Times::Every(period) => {
            let period = option_value(krate, period);
            quote_mixed!(#krate::__private::every(#period))
        }
        Times::Cron { expression, tz } => {
            let [expression, tz] = [expression, tz].map(|text| operand(text, Span::mixed_site()));
            quote_mixed!(#krate::__private::Schedule::cron(&#expression, &#tz))
        }
    };

    let options = options.iter().map(|(name, value)| {
        // Give all of the closure's tokens the same location, so that coverage tools ignore it.
        let place = Span::mixed_site().located_at(name.span());
        let name = Ident::new(&name.to_string(), place);
        let value = option_value(krate, value);
        quote_spanned!(place=> .map(|__distlock_schedule| __distlock_schedule.#name(#value)))
    });

    quote_mixed!(#times #(#options)*)
}
