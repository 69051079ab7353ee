//! The attribute `scheduled`. It checks the arguments that only a job has, and leaves the rest to `check`.

mod cron;
mod expand;

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens, quote};
use syn::{Error, Expr, ItemFn, Signature, parse_quote};

use crate::args::{Args, Given, ScheduleArgs, Slot};
use crate::check::{self, Spec};
use crate::function::{Function, is_called};
use crate::mistakes::Mistakes;
use crate::names::JOB;
use crate::options::{Value, option};
use crate::{neighbours, params};

/// What the attribute says of the schedule, checked.
struct Schedule {
    times: Times,
    /// Each under the name of its method.
    options: Vec<(Ident, Value)>,
    due: Option<Ident>,
}

enum Times {
    Every(Value),
    Cron { expression: Box<Expr>, tz: Box<Expr> },
}

/// The function stays, also if there is a mistake.
pub(crate) fn attribute(args: TokenStream, item: TokenStream) -> TokenStream {
    match checked(args.clone(), item.clone()) {
        Ok((function, spec, schedule)) => {
            let krate = &spec.krate;
            let reordered = neighbours::reordered(item, quote!(#krate::scheduled), args, params::borrows_mutably);
            reordered.unwrap_or_else(|| expand::expand(function, &spec, &schedule))
        }
        Err(error) => error.into_compile_error().into_iter().chain(item).collect(),
    }
}

fn checked(args: TokenStream, item: TokenStream) -> syn::Result<(Function, Spec, Schedule)> {
    // While the body is being typed, it may not parse. Then `Function` decides.
    if let Ok(ItemFn { sig, .. }) = syn::parse2(item.clone()) {
        signature(&sig)?;
    }
    let misplaced = |_| Error::new(Span::call_site(), "`scheduled` belongs on an `async fn` with a body");
    let mut function: Function = syn::parse2(item).map_err(misplaced)?;
    let mut args = Args::read_as(&JOB, args);
    let mut mistakes = std::mem::take(&mut args.mistakes);
    if let Some(lock) = function.take_locks().first() {
        mistakes.under(lock, "this lock would be held between the runs, too; lock a function that the job calls");
    }
    if let Some(second) = function.attrs.iter().find(|attr| is_called(attr, "scheduled")) {
        let message = "a function can have only one schedule; move its work into a plain function, and call that from two scheduled \
                       functions with different keys";
        mistakes.under(second, message);
    }
    let schedule = schedule(std::mem::take(&mut args.schedule), &function, &mut mistakes);
    // A job's key may have placeholders, and needs none.
    args.global = Slot::Filled(Given { name: parse_quote!(scheduled), value: () });
    if args.key.is_empty() {
        mistakes.missing("`key` is missing: name the job, as in `key = \"report\"`");
        args.key = Slot::Spoiled;
    }
    let spec = check::check(args, &function).map_err(|error| mistakes.push(error)).ok();
    check::bindings(spec.iter(), schedule.as_ref().and_then(|schedule| schedule.due.as_ref()), &mut mistakes);
    // Each part is missing only after a mistake.
    let incomplete = || Error::new(Span::call_site(), "the arguments of `scheduled` are incomplete");
    mistakes.or(spec.zip(schedule))?.map(|(spec, schedule)| (function, spec, schedule)).ok_or_else(incomplete)
}

fn signature(sig: &Signature) -> syn::Result<()> {
    if sig.asyncness.is_none() {
        let message = format!(
            "only an `async fn` can be scheduled; write `async fn {}`; if it is async already, another attribute has changed it: move \
             `#[scheduled(..)]` above that, or move the function out of `#[async_trait]`",
            sig.ident
        );
        return Err(Error::new_spanned(sig.fn_token, message));
    }
    let is_mutable =
        |receiver: &&syn::Receiver| receiver.to_token_stream().into_iter().any(|token| token.to_string() == "mut");
    match sig.receiver().filter(is_mutable) {
        Some(receiver) => {
            Err(Error::new_spanned(receiver, "all runs share `self`; write `&self` or `self: Arc<Self>`"))
        }
        None => Ok(()),
    }
}

fn schedule(args: ScheduleArgs, function: &Function, mistakes: &mut Mistakes) -> Option<Schedule> {
    let options = [option(args.start_within, mistakes), option(args.attempts, mistakes)];
    let due = check::checked(args.due, |due| check::binding(due, function), mistakes);
    let times = times(args.every, args.cron, args.tz, mistakes)?;
    Some(Schedule { times, options: options.into_iter().flatten().collect(), due })
}

fn times(every: Slot<Expr>, cron: Slot<Expr>, tz: Slot<Expr>, mistakes: &mut Mistakes) -> Option<Times> {
    match (every, cron, tz.given()) {
        (Slot::Empty, Slot::Empty, _) => {
            mistakes.missing("the schedule is missing: write `every = \"1h\"` or `cron = \"0 2 * * *\"`");
        }
        (Slot::Filled(_), Slot::Filled(cron), _) => {
            mistakes.under(&cron.name, "`every` and `cron` can't be combined; keep one of them");
        }
        (Slot::Filled(_), _, Some(tz)) => {
            mistakes.under(&tz.name, "`every` counts from 1970 in UTC; for a local time, write `cron` in its place");
        }
        (_, Slot::Filled(expression), tz) => {
            let tz = tz.map_or_else(|| parse_quote!("UTC"), |tz| tz.value);
            cron::check(&expression, &tz, mistakes);
            return Some(Times::Cron { expression: Box::new(expression.value), tz: Box::new(tz) });
        }
        (every, ..) => return option(every, mistakes).map(|(_, period)| Times::Every(period)),
    }
    None
}
