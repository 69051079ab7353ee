//! Finds a `retry` that makes a call give up before its `wait` has passed.

use quote::ToTokens;
use syn::Expr;

use super::{Subject, Violation};
use crate::check::Spec;
use crate::check::options::Value;

/// The first and the maximum delay of the runtime's default backoff, in milliseconds.
const DEFAULT_DELAYS: (u64, u64) = (50, 800);

const MESSAGE: &str = "with `retry`, the call gives up when its retries run out (by default, after \
    about half a second for `retry = 3`), even if `wait` is longer. Remove `retry`, so that `wait` \
    decides. If you want both limits";

pub(super) fn cut_short(Subject { spec, .. }: Subject<'_>) -> Vec<Violation> {
    let Some(((name, retry), (_, wait))) = spec.option("retry").zip(spec.option("wait")) else {
        return Vec::new();
    };

    if is_zero(wait) || retries_cover(retry, wait, spec) {
        return Vec::new();
    }
    vec![Violation::at(name.span(), MESSAGE)]
}

/// Returns whether `wait` turns waiting off, so that only `retry` applies.
fn is_zero(wait: &Value) -> bool {
    match wait {
        Value::Expression(Expr::Path(wait)) => wait
            .path
            .segments
            .last()
            .is_some_and(|it| it.ident == "ZERO"),
        Value::Expression(Expr::Call(wait)) => {
            let function = wait.func.to_token_stream().to_string();
            function.contains("from_") && wait.args.to_token_stream().to_string() == "0"
        }
        wait => matches!(wait, Value::Millis(0)),
    }
}

/// Returns whether the delays between the retries add up to `wait`, which then ends the call first.
fn retries_cover(retry: &Value, wait: &Value, spec: &Spec) -> bool {
    let (Value::Count(retries), Value::Millis(wait)) = (retry, wait) else {
        return false;
    };
    let (mut delay, longest) = match spec.option("backoff") {
        None => DEFAULT_DELAYS,
        Some((_, Value::Delays(first, longest))) => (*first, *longest),
        Some(_) => return false,
    };

    let (mut left, mut total) = (u64::from(*retries), 0);
    while left > 0 && delay < longest {
        total += delay;
        delay *= 2;
        left -= 1;
    }

    total + left * longest >= *wait
}
