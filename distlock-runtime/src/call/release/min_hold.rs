//! Implements `min_hold`, by retaining the call's lease until the token's record lets it go.
//!
//! A call that finishes early also shortens its lease. The lock is still released at the end of
//! `min_hold`, because an expiry wakes no waiters. The shorter lease matters only if this process exits
//! first. Without it, the key would stay locked for a whole `ttl`, which is at least twice as long.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::base::clock::Time;
use crate::base::task;
use crate::call::engine::Engine;
use crate::lease::{Lease, Retained, expire_after};
use crate::{LockError, LostReason};

/// How long the shorter lease lasts beyond `min_hold`, so that the release normally comes first.
const MARGIN: Duration = Duration::from_secs(1);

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

    // The engine must exist, because the lock's guard refers to it.
    let Some(engine) = Engine::of(lease.request()) else {
        return;
    };

    let end = Time::after(min_hold);
    #[cfg(all(feature = "test-util", feature = "idempotent"))]
    if let Some(min_holds) = engine.min_holds.get() {
        min_holds.lock().push((lease.token().to_owned(), end));
    }
    engine.watchdog.retain_until(lease, end);
}

/// Seals the lease if only `min_hold` delays its release, and the lease would become shorter.
pub(super) fn seal_for_shortening(lease: &Lease) -> Option<(Arc<Retained>, Time)> {
    // Nothing renews the lease afterwards, so it must already last beyond `min_hold`, in case the
    // request fails.
    lease.seal_for_min_hold(lease.remaining().checked_sub(MARGIN)?)
}

/// Shortens the lease to just after `end`, first here and then in the store. The returned channel
/// closes when that request has ended. Its failure doesn't affect the call.
pub(super) fn shorten(
    engine: &Engine,
    lease: &Lease,
    retained: Arc<Retained>,
    end: Time,
    timeout: Duration,
) -> oneshot::Receiver<()> {
    let ttl = end.remaining() + MARGIN;
    engine.watchdog.expire_after(lease, ttl);

    // In a long `min_hold`, the allowance for clock drift uses up the margin. Nothing runs under the
    // lease any more, so end it now, before it expires and is reported as lost.
    if lease.remaining() < end.remaining() + MARGIN / 2 {
        let _ = lease.end();
    }

    // The request retains the lease, so that it can't arrive after a shutdown's last renewal.
    let (store, locks) = (engine.store.clone(), lease.acquisition().clone());
    let (sender, ended) = oneshot::channel();
    if let Ok(runtime) = engine.watchdog.ensure_running() {
        task::spawn_on(runtime, async move {
            expire_after(ttl, &*store, &locks.locks(timeout), &|_, _| ()).await;
            drop((retained, sender));
        });
    }
    ended
}
