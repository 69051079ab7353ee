//! Writes the function that runs its body at each due time. Nothing can fail here.

use proc_macro2::{Ident, Span, TokenStream};
use quote::quote_spanned;
use syn::Path;

use super::{Schedule, Times};
use crate::call::{self, operand, option_value, private};
use crate::check::Spec;
use crate::expand::{braces, declared, output, two_statements};
use crate::function::Function;
use crate::params::{self, Param};

// Input:
//     #[scheduled(key = "report", every = "1h", due = due)]
//     async fn report(db: Db) -> Result<(), ReportError> { BODY }
//
// Output, with `::distlock::__private::` before every name that is not the user's:
//     async fn report(db: Db) -> Result<(), ReportError> {
//         let __distlock_call = CALL;
//         let __distlock_schedule = every(Duration::from_millis(3600000));
//         schedule(__distlock_call, __distlock_schedule, job_functions(), |__distlock_run| {
//             let __distlock_run = Owned(__distlock_run);
//             let db = Owned::clone_of(&db);
//             async {
//                 let __distlock_run = __distlock_run.take();
//                 let due = __distlock_run.due;
//                 let db = db.take();
//                 { ; BODY }
//             }
//         })
//         .await
//     }
pub(super) fn expand(mut function: Function, spec: &Spec, schedule: &Schedule) -> TokenStream {
    let (mixed, krate) = (Span::mixed_site(), &spec.krate);
    let params = params::name_all(&mut function.sig);
    let call = call::bind(&function, &params, spec, false);
    let (make_schedule, due) = (make_schedule(schedule, krate), schedule.due.as_slice());
    let (clones, takes) = clone_all(&params, krate);
    let mut used = spec.all_mentions();
    used.add(make_schedule.clone());
    let moves = params::move_all(&function.sig, &params, &used);
    let (lease, token) = (spec.lease.as_slice(), spec.fencing_token.as_slice());
    let (declared, body) = (declared(&function.sig.output, krate), braces(&function, two_statements(&function.body)));
    let run = quote_spanned! {mixed=>
        |__distlock_run| {
            let __distlock_run = #krate::__private::Owned(__distlock_run);
            #clones
            async {
                #declared
                let __distlock_run = __distlock_run.take();
                #(let #due = __distlock_run.due;)*
                #(let #token = #krate::__private::fencing_token(__distlock_run.lease.clone());)*
                #(let #lease = __distlock_run.lease;)*
                #takes
                #moves
                #body
            }
        }
    };
    let (place, private) = (output(&function), private(krate, output(&function)));
    let functions = quote_spanned!(place=> #private::job_functions());
    let run = quote_spanned!(place=> #private::schedule(__distlock_call, __distlock_schedule, #functions, #run).await);
    let body = braces(&function, quote_spanned!(mixed=> #call #make_schedule #run));
    let Function { attrs, vis, sig, .. } = &function;
    quote_spanned!(mixed=> #(#attrs)* #vis #sig #body)
}

// Input:
//     (db: Db)
//
// Output:
//     let db = Owned::clone_of(&db);
// and
//     let db = db.take();
//
/// Gives each run of a job its own arguments: the statements before its block, and those in it.
fn clone_all(params: &[Param], krate: &Path) -> (TokenStream, TokenStream) {
    let statements = params.iter().map(|Param { attrs, ident, .. }| {
        let place = Span::mixed_site().located_at(ident.span());
        let conditions = attrs.iter().filter(|attr| attr.path().is_ident("cfg"));
        let attrs = quote_spanned!(place=> #(#conditions)* #[allow(clippy::used_underscore_binding)]);
        let private = private(krate, place);
        (
            quote_spanned!(place=> #attrs let #ident = #private::Owned::clone_of(&#ident);),
            quote_spanned!(place=> #attrs let #ident = #ident.take();),
        )
    });
    statements.unzip()
}

fn make_schedule(Schedule { times, options, .. }: &Schedule, krate: &Path) -> TokenStream {
    let mixed = Span::mixed_site();
    let times = match times {
        Times::Every(period) => {
            let period = option_value(krate, period);
            quote_spanned!(mixed=> #krate::__private::every(#period))
        }
        Times::Cron { expression, tz } => {
            let [expression, tz] = [expression, tz].map(|text| operand(text, mixed));
            quote_spanned!(mixed=> #krate::__private::Schedule::cron(&#expression, &#tz))
        }
    };
    let options = options.iter().map(|(name, value)| {
        let (name, value) = (Ident::new(&name.to_string(), mixed.located_at(name.span())), option_value(krate, value));
        quote_spanned!(mixed=> .map(|__distlock_schedule| __distlock_schedule.#name(#value)))
    });
    quote_spanned!(mixed=> let __distlock_schedule = #times #(#options)*;)
}
