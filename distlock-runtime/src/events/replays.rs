//! Warnings about idempotent calls that succeed but probably return the wrong result. Each warning
//! is logged once per process.

use tracing::warn;

use crate::base::erased::sort_by;
use crate::base::log_once::LogOnce;
use crate::base::text::OneLine;

static LOGGED: LogOnce = LogOnce::new();

/// Warns that two functions have the same `name`.
pub(crate) fn shared_name(name: &str, mut functions: [&str; 2]) {
    sort_by(&mut functions, Ord::cmp);
    let [one, other] = functions;
    if LOGGED.is_new(&["name", name, one, other]) {
        warn!(
            target: "distlock",
            name,
            "`{}` and `{}` have the same `name`, so if they use the same key, one will return the \
             other's saved result instead of running. Give each function its own name and key. If \
             you only moved the function, you can ignore this warning",
            OneLine(one),
            OneLine(other)
        );
    }
}

/// Warns that a request named `name` has replayed a result that has no name.
pub(crate) fn missing_name(name: &str) {
    if LOGGED.is_new(&["unnamed", name]) {
        warn!(
            target: "distlock",
            name,
            "this request returned a result that was saved without a name, so distlock can't tell \
             whether it is the result of the same work. If you have only just added the name, and \
             no other kind of request uses the same keys, you can ignore this warning"
        );
    }
}

/// Warns that a field of the saved result was ignored during deserialization.
pub(crate) fn dropped_member(function: Option<&str>, result_type: Option<&str>, member: &str) {
    let [path, result_type] = [function, result_type].map(Option::unwrap_or_default);
    if LOGGED.is_new(&["member", path, result_type, ""]) {
        warn!(
            target: "distlock",
            function,
            result_type,
            "the saved result has a field `{}` that was ignored during deserialization; if you \
             renamed the field, add `#[serde(alias = \"..\")]` with the old name",
            OneLine(member)
        );
    }
}
