//! Log events for mistakes in the application that would otherwise go unnoticed.

use std::sync::Once;

use tracing::{error, info, warn};

use super::ShownKeys;
use crate::LockError;
use crate::base::log_once::LogOnce;

/// Logs that an annotated function didn't run. Its caller gets the error, too, but `or_else` may
/// discard it.
///
/// An invalid key or option may come from an end user, so it is a warning each time, without the
/// key. Other errors persist, so they are logged once for each function: a shutdown at info level,
/// because every deployment has one, and the rest as mistakes in the program.
pub(crate) fn not_run(function: Option<&'static str>, error: &LockError) {
    static LOGGED: LogOnce = LogOnce::new();

    if let LockError::InvalidKey { reason, .. } | LockError::InvalidOption { reason, .. } = error {
        warn!(target: "distlock", function, kind = error.label(), reason, "function did not run");
    } else if LOGGED.is_new(&[function.unwrap_or_default(), error.label()]) {
        if matches!(error, LockError::ShuttingDown) {
            info!(
                target: "distlock",
                function,
                "function did not run, because the lock manager is shutting down"
            );
        } else {
            error!(
                target: "distlock",
                function,
                %error,
                "function did not run, and won't until this is fixed"
            );
        }
    }
}

/// Logs that a call was polled after it had completed. This is logged once, because it may happen
/// in a loop.
pub(crate) fn polled_after_its_end() {
    static LOGGED: Once = Once::new();

    LOGGED.call_once(|| {
        error!(
            target: "distlock",
            "a call was awaited again after its end, and will wait for ever"
        );
    });
}

/// Warns, once for each function, that a drop of its caller would stop a `#[once]` function that
/// borrows.
#[cfg(feature = "idempotent")]
pub(crate) fn nothing_would_finish(function: &'static str) {
    static LOGGED: LogOnce = LogOnce::new();

    if !LOGGED.is_new(&[function]) {
        return;
    }

    warn!(
        target: "distlock",
        function,
        "this `#[once]` function borrows, so it is stopped midway if its caller is dropped, as when \
         a client hangs up, and its key is then in doubt; add `distlock::http::FinishLayer` to the \
         server; the layer doesn't cover a streamed response, a WebSocket or a spawned task, so \
         there and outside of a server, wrap the call in \
         `distlock::finish_on_drop(async move {{ .. }})`; to accept a drop, write `on_drop = cancel`"
    );
}

/// Logs that the end of a Tokio runtime has dropped work that was to finish without its caller.
pub(crate) fn runtime_ended(function: &str) {
    error!(
        target: "distlock",
        function,
        "function or its request was stopped midway in spite of `on_drop = finish` or \
         `finish_on_drop`, because its Tokio runtime has ended; await `LockManager::shutdown` before \
         that, and on actix-web before the server stops its workers"
    );
}

/// Warns, once for each function, that its bare key differs from the one that `format!` makes of the
/// same values.
pub(crate) fn key_is_escaped(function: &'static str, key: &str, shown: ShownKeys) {
    static LOGGED: LogOnce = LogOnce::new();

    if !LOGGED.is_new(&[function]) {
        return;
    }

    warn!(
        target: "distlock",
        function,
        key = &*shown.in_event(key),
        "a value in this key was percent-encoded, so with `keys=bare` the lock doesn't exclude code \
         that puts the value into its key as it is; if such code shares the lock, write the key as \
         an expression, as in `key = format!(\"queue:{{name}}:lock\")`; the changed key has \
         none of the results that were saved under this one"
    );
}

/// Warns that `from_env` doesn't use the prefix that the command `distlock` uses.
pub(crate) fn prefix_ignored() {
    warn!(
        target: "distlock",
        "`from_env` ignores DISTLOCK_STORE_PREFIX, so the command `distlock` and this process \
         don't exclude each other; write `?prefix=` into DISTLOCK_URL instead, or call \
         `LockManager::builder().env()`"
    );
}

/// Warns that older versions of the command read the prefix variable differently.
pub(crate) fn prefix_cleaned() {
    warn!(
        target: "distlock",
        advice = "correct or unset the variable on all machines at once",
        "DISTLOCK_STORE_PREFIX is empty, or has quotes or white space around it. This process \
         ignores that, and a command of an older version doesn't, so the two wouldn't exclude each \
         other"
    );
}

/// Warns of an order of nested locks that can deadlock.
pub(crate) fn lock_order(text: &str) {
    warn!(target: "distlock", "{text}");
}

/// Warns of an environment variable that resembles the variable `meant`, which isn't set.
pub(crate) fn unknown_variable(given: &str, meant: &str) {
    let advice = format!("if you mean {meant}, rename it");
    warn!(target: "distlock", advice, "the environment variable {given:?} is unknown, and is ignored");
}
