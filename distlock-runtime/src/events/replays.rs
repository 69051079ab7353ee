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
            "`{}` and `{}` have the same `name`, so on the same key one returns the other's result \
             and doesn't run; unless they are one function before and after a move, give each its \
             own name and key",
            OneLine(one),
            OneLine(other)
        );
    }
}

/// Warns that `unmarked` uses the keys in `class`, which `marked` may leave in doubt.
pub(crate) fn ignored_marks(class: &str, marked: &str, unmarked: &str) {
    if LOGGED.is_new(&["marks", class, marked, unmarked]) {
        warn!(
            target: "distlock",
            keys = class,
            "`{unmarked}` doesn't see the doubts that `{marked}` leaves on the same keys, so it may \
             repeat interrupted work; give it `#[once]` or `at_most_once`, too"
        );
    }
}

/// Warns that a replay hasn't read a member of the saved result.
pub(crate) fn dropped_member(function: Option<&str>, result_type: Option<&str>, member: &str) {
    let [path, result_type] = [function, result_type].map(Option::unwrap_or_default);
    if LOGGED.is_new(&["member", path, result_type, ""]) {
        warn!(
            target: "distlock",
            function,
            result_type,
            "a replay has dropped the saved member `{}`; if its field was renamed, add \
             `#[serde(alias = \"..\")]` with the old name",
            OneLine(member)
        );
    }
}
