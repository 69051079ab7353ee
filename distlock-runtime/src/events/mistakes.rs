//! Mistakes of the application that would otherwise stay silent.

use std::collections::BTreeSet;
use std::sync::Once;

use tracing::{error, info, warn};

use crate::LockError;
use crate::sync::Mutex;

/// A function did not run. Its caller gets the error, but `or_else` may drop it.
///
/// A key or an option that can't be used may come from an end user, and so again and again. The key
/// stays out of the log. All other reasons stay, so each function says them once. A shutdown is
/// part of every deployment, and the rest are mistakes in the program.
pub(crate) fn not_run(function: Option<&'static str>, error: &LockError) {
    static LOGGED: Mutex<BTreeSet<(Option<&'static str>, &'static str)>> =
        Mutex::new(BTreeSet::new());

    if let LockError::InvalidKey { reason, .. } | LockError::InvalidOption { reason, .. } = error {
        warn!(target: "distlock", function, kind = error.label(), reason, "function did not run");
    } else if LOGGED.lock().insert((function, error.label())) {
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

/// Somebody may do so in a loop, so it is said once.
pub(crate) fn polled_after_its_end() {
    static LOGGED: Once = Once::new();

    LOGGED.call_once(|| {
        error!(
            target: "distlock",
            "a call was awaited again after its end, and will wait for ever"
        );
    });
}

pub(crate) fn prefix_ignored() {
    warn!(
        target: "distlock",
        "`from_env` ignores DISTLOCK_STORE_PREFIX, so the command `distlock` and this process \
         don't exclude each other; write `?prefix=` into DISTLOCK_URL instead, or call \
         `LockManager::builder().env()`"
    );
}

pub(crate) fn prefix_cleaned() {
    warn!(
        target: "distlock",
        advice = "correct or unset the variable on all machines at once",
        "DISTLOCK_STORE_PREFIX is empty, or has quotes or white space around it. This process \
         ignores that, and a command of an older version doesn't, so the two wouldn't exclude each \
         other"
    );
}

pub(crate) fn lock_order(text: &str) {
    warn!(target: "distlock", "{text}");
}
