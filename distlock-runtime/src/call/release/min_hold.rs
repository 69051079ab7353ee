//! Implements `min_hold` with a task on the watchdog's runtime that delays the release.
//!
//! A shutdown can't wait for `min_hold` to elapse, but must not shorten it either. During a
//! shutdown, the task therefore stops delaying the release. The release is replaced by a final
//! renewal, which makes the lock expire at the end of `min_hold`.

use crate::base::clock::Time;
use crate::base::task;
use crate::call::engine::Engine;
use crate::lease::Lease;
use crate::{LockError, LostReason};

/// Checks that the lease is valid, and can last for a `min_hold` that starts now. A lease that isn't
/// renewed may have spent that time waiting for a lower attribute's lock.
pub(in crate::call) fn ensure_possible(lease: &Lease) -> Result<(), LockError> {
    let settings = lease.settings();

    // The options of a call from `recover` don't decide whether the permit of `recover` is renewed.
    let is_borrowed = |key| lease.outer_of(key).is_some_and(Lease::is_lent_to_recover);
    let mut own_keys = lease.request().keys.iter().filter(|key| !is_borrowed(key));
    let ends_early = |key| settings.min_hold > Some(lease.root_of(key).remaining());
    if !settings.watchdog && own_keys.any(ends_early) {
        lease.lose(LostReason::Expired, 0);
    }
    lease.ensure_held()
}

/// Prevents the lease's locks from being released until `min_hold` has elapsed, measured from now.
pub(in crate::call) fn begin(lease: &Lease) {
    // Even a delay of zero would postpone the release, so that the next call could find the lock busy.
    let Some(min_hold) = lease.settings().min_hold.filter(|time| !time.is_zero()) else {
        return;
    };

    // The engine and its watchdog must exist, because the lock's guard refers to them.
    let Some(engine) = Engine::of(lease.request()) else {
        return;
    };
    let Ok(runtime) = &engine.watchdog.ensure_running().cloned() else {
        return;
    };

    let request = lease
        .root_of(lease.request().keys.first())
        .request()
        .clone();
    let end = Time::after(min_hold);
    #[cfg(all(feature = "test-util", feature = "idempotent"))]
    if let Some(min_holds) = engine.min_holds.get() {
        min_holds.lock().push((lease.token().to_owned(), end));
    }

    let retention = lease.retain_for_min_hold(end);
    task::spawn_on(runtime, async move {
        let shutdown = tokio::time::timeout(min_hold, engine.closing()).await;
        if shutdown.is_ok() {
            request.left_until.get_or_init(|| end);
        }
        drop(retention);
    });
}
