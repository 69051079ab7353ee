//! Implements `min_hold` with a task on the watchdog's runtime that delays the release.
//!
//! A shutdown can't wait for `min_hold` to elapse, but must not shorten it either. During a
//! shutdown, the task therefore stops delaying the release. The release is replaced by a final
//! renewal, which makes the lock expire at the end of `min_hold`.

use super::guard::LockGuard;
use crate::base::clock::Time;
use crate::base::task;

/// Prevents the guard's locks from being released until `min_hold` has elapsed, measured from now.
pub(in crate::call) fn begin(guard: &LockGuard) {
    let Some(min_hold) = guard.lease().settings().min_hold else {
        return;
    };
    // The watchdog must be running, because no lock can be acquired without it.
    let Ok(runtime) = guard.engine().watchdog.ensure_running() else {
        return;
    };

    let (engine, request) = (guard.engine().clone(), guard.lease().request().clone());
    let end = Time::after(min_hold);
    let retention = guard.lease().retain_for_min_hold(end);
    task::spawn_on(runtime, async move {
        let shutdown = tokio::time::timeout(min_hold, engine.closing()).await;
        if shutdown.is_ok() {
            request.left_until.get_or_init(|| end);
        }
        drop(retention);
    });
}
