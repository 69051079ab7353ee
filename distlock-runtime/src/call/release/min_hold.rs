//! Implements `min_hold`: a task of the watchdog delays the release.
//!
//! A shutdown can't wait for that time, and must not cut it short. So then the task lets go, and the
//! release becomes a last renewal, with which the lock expires at the end of `min_hold`.

use super::guard::LockGuard;
use crate::base::clock::Time;
use crate::base::task;

/// Keeps the guard's locks until their `min_hold` has passed, counted from now.
pub(in crate::call) fn begin(guard: &LockGuard) {
    let Some(min_hold) = guard.lease().settings().min_hold else {
        return;
    };
    // Without a watchdog, no lock was ever acquired.
    let Ok(runtime) = guard.engine().watchdog.ensure_running() else {
        return;
    };

    let (engine, request) = (guard.engine().clone(), guard.lease().request().clone());
    let (end, retention) = (Time::after(min_hold), guard.lease().retain());
    task::spawn_on(runtime, async move {
        let shutdown = tokio::time::timeout(min_hold, engine.closing()).await;
        if shutdown.is_ok() {
            request.left_until.get_or_init(|| end);
        }
        drop(retention);
    });
}
