//! The `#[scheduled]` attribute.
//!
//! This module checks the arguments that are specific to jobs, and leaves the rest to `check`.

mod cron;
mod expand;

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens, quote};
use syn::{Error, Expr, ItemFn, Signature, parse_quote};

use crate::attribute::take_locks;
use crate::check::options::{self, Value};
use crate::check::{self, Spec};
use crate::editor;
use crate::expand::neighbours;
use crate::kind::Kind;
use crate::parse::args::Args;
use crate::parse::function::{Function, is_called};
use crate::parse::names::JOB;

/// The validated arguments that only a job has.
struct Schedule {
    times: Times,
    /// `start_within` and `attempts`, each with the name of its setter.
    options: Vec<(Ident, Value)>,
    /// The variable to which a run's due time is bound.
    due: Option<Ident>,
}

/// The definition of the due times.
enum Times {
    Every(Value),
    Cron {
        expression: Box<Expr>,
        tz: Box<Expr>,
    },
}

/// Expands `#[scheduled]`. If there is an error, the item is still emitted, so that calls to it
/// don't cause more errors.
pub(crate) fn attribute(args: TokenStream, item: TokenStream) -> TokenStream {
    let checked = checked(args.clone(), item.clone());
    if editor::is_rust_analyzer() {
        return editor::expand(editor::Attribute::Scheduled, args, &item, checked.err());
    }

    match checked {
        Ok((function, spec, schedule)) => {
            let krate = &spec.krate;
            // Expand `#[instrument]` first if possible. If it wrapped our output, all runs would
            // share one span.
            let ours = quote!(#krate::scheduled);
            let reordered = neighbours::reordered(item, ours, args, |function, _| {
                expand::runs_can_move_self(function)
            });
            reordered.unwrap_or_else(|| expand::expand(function, &spec, &schedule))
        }
        Err(error) => error.into_compile_error().into_iter().chain(item).collect(),
    }
}

/// Parses and validates the function and the arguments.
fn checked(args: TokenStream, item: TokenStream) -> syn::Result<(Function, Spec, Schedule)> {
    // Ignore a parse error here, because the user may still be typing the body in an editor.
    // `Function` accepts any body.
    if let Ok(ItemFn { sig, .. }) = syn::parse2(item.clone()) {
        signature(&sig)?;
    }

    let misplaced = |_| {
        Error::new(
            Span::call_site(),
            "`#[scheduled]` can only be applied to an `async fn` with a body",
        )
    };
    let mut function: Function = syn::parse2(item).map_err(misplaced)?;
    let mut args = Args::read_as(&JOB, args);

    if let Some(lock) = take_locks(&mut function).first() {
        let message = match lock.kind {
            Kind::Lock => {
                "`#[scheduled]` already locks each run, so you probably don't need this attribute; \
                 if each run needs a second lock, put this attribute above `#[scheduled]`"
            }
            Kind::Once => {
                "`#[scheduled]` already runs the job once for each due time; if some work must \
                 never be repeated, call a separate `#[once]` function whose key names the period, \
                 such as the day"
            }
        };
        args.errors.at(&lock.args, message);
    }

    if let Some(second) = function
        .attrs
        .iter()
        .find(|attr| is_called(attr, "scheduled"))
    {
        let message = "a function can have only one schedule; move the work into a helper \
                       function, and call it from two scheduled functions with different keys";
        args.errors.at(second, message);
    }

    let schedule = schedule(&mut args, &function);

    // A job's key needs no placeholder, but may have some.
    args.implies_global = true;

    if !args.is_present("key") {
        args.errors
            .missing("`key` is missing; give the job a name, as in `key = \"report\"`");
        args.invalidate("key");
    }

    let mut errors = std::mem::take(&mut args.errors);
    let spec = check::check(args, &function, Kind::Lock, &mut errors);

    check::bindings(
        spec.iter(),
        schedule.as_ref().and_then(|schedule| schedule.due.as_ref()),
        &mut errors,
    );

    // `spec` and `schedule` are only `None` if an error was already reported. This fallback just
    // avoids a panic.
    let incomplete = || {
        Error::new(
            Span::call_site(),
            "`#[scheduled]` is missing required arguments",
        )
    };
    errors
        .or(spec.zip(schedule))?
        .map(|(spec, schedule)| (function, spec, schedule))
        .ok_or_else(incomplete)
}

/// Rejects a function that isn't `async`, or has a mutable receiver.
fn signature(sig: &Signature) -> syn::Result<()> {
    if sig.asyncness.is_none() {
        let message = format!(
            "only an `async fn` can be scheduled; write `async fn {}`. If the function is already \
             async, another attribute has rewritten it, so move `#[scheduled(..)]` above that \
             attribute, or move the function out of `#[async_trait]`",
            sig.ident
        );
        return Err(Error::new_spanned(sig.fn_token, message));
    }

    let is_mutable = |receiver: &&syn::Receiver| {
        receiver
            .to_token_stream()
            .into_iter()
            .any(|token| token.to_string() == "mut")
    };
    match sig.receiver().filter(is_mutable) {
        Some(receiver) => Err(Error::new_spanned(
            receiver,
            "`self` can't be mutable, because all runs of the job share it; use `self: Arc<Self>`, \
             or `&self` if you don't spawn the job",
        )),
        None => Ok(()),
    }
}

fn schedule(args: &mut Args, function: &Function) -> Option<Schedule> {
    // Check these arguments first, so that their errors are reported even if `times` fails and we
    // return early.
    let options = options::check(args, &["start_within", "attempts"]);
    let due = check::binding(args, "due", function);

    Some(Schedule {
        times: times(args)?,
        options,
        due,
    })
}

/// Checks that exactly one of `every` and `cron` is given, and checks its value.
fn times(args: &mut Args) -> Option<Times> {
    match (args.value("every"), args.value("cron"), args.value("tz")) {
        _ if !args.is_present("every") && !args.is_present("cron") => {
            args.errors.missing(
                "the schedule is missing; add an argument such as `every = \"1h\"` or \
                 `cron = \"0 2 * * *\"`",
            );
        }
        (Some(_), Some(_), _) => args.reject(
            "cron",
            "`every` and `cron` can't be combined; remove one of them",
        ),
        (Some(_), _, Some(_)) => {
            args.reject(
                "tz",
                "`tz` can't be combined with `every`, whose intervals are counted from the Unix \
                 epoch in UTC; to run at a local time, use `cron` instead of `every`",
            );
        }
        (_, Some(expression), tz) => {
            cron::check(args);
            let tz = tz.unwrap_or_else(|| parse_quote!("UTC"));
            return Some(Times::Cron {
                expression: Box::new(expression),
                tz: Box::new(tz),
            });
        }
        _ => return args.checked("every", options::parse).map(Times::Every),
    }
    None
}
