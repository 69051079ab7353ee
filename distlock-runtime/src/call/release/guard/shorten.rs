//! Shortens the lease of a call that has finished before the end of its `min_hold`.
//!
//! The lock is still released at the end of `min_hold`, because an expiry wakes no waiters. The
//! shorter lease matters only if this process exits first. Without it, the key would stay locked for
//! a whole `ttl`, which is at least twice as long as `min_hold`.
//!
//! A shortened lease leaves the watchdog's schedule, so it is never handed over to a local waiter,
//! which would rely on the old deadline.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

use super::LockGuard;
use crate::Release;
use crate::base::erased::boxed;
use crate::base::task;
use crate::lease::{Lease, MinHold, shorten};

/// How long the shorter lease lasts beyond `min_hold`, so that the release normally comes first.
const MARGIN: Duration = Duration::from_secs(1);

impl LockGuard {
    /// Seals the lease if only `min_hold` delays its release, and the lease would become shorter.
    pub(super) fn seal_for_shortening(&self) -> Option<MinHold> {
        if self.lease.is_nested() {
            return None;
        }

        // Nothing renews the lease afterwards, so it must already last beyond `min_hold`, in case
        // the request fails.
        let longest = self.lease.remaining().checked_sub(MARGIN)?;
        self.lease.seal_for_min_hold(longest)
    }

    /// Postpones the release until `min_hold` has passed, and shortens the lease, first here and then
    /// in the store. A failure of that request doesn't affect the call.
    pub(super) async fn shorten(&mut self, min_hold: MinHold, how: Release) {
        let engine = self.call.engine.clone();
        let (acquisition, ttl) = (self.acquisition(), min_hold.remaining() + MARGIN);
        let timeout = self.release_timeout(self.lease.remaining());
        engine.watchdog.expire_after(&self.lease, ttl);

        // In a long `min_hold`, the allowance for clock drift uses up the margin. Nothing runs under
        // the lease any more, so end it now, before it expires and is reported as lost.
        if self.lease.remaining() < min_hold.remaining() + MARGIN / 2 {
            let _ = self.lease.end();
        }

        // Leave an empty guard behind, so that dropping it doesn't end the lease early.
        self.lease.request().context.leave_caller();
        min_hold.defer(Box::new(self.take()));
        self.lease = Lease::none();
        self.is_released = true;

        // Count the request as an active call, so that a shutdown doesn't disconnect before its end.
        let call = engine.clone().enter_again();
        let shortening = async move {
            shorten(&*call.engine.store, &acquisition, ttl, timeout).await;
            drop(call);
        };
        match engine.watchdog.ensure_running() {
            Ok(runtime) if how == Release::Background => task::spawn_on(runtime, shortening),
            _ => Shortening(Some(boxed(shortening))).finish().await,
        }
    }
}

/// A request that continues in its own task if the call is dropped. The request could otherwise still
/// reach the store, and nothing would notice that it has undone a shutdown's last renewal.
struct Shortening(Option<BoxFuture<'static, ()>>);

impl Shortening {
    async fn finish(mut self) {
        if let Some(request) = &mut self.0 {
            request.await;
        }
        self.0 = None;
    }
}

impl Drop for Shortening {
    fn drop(&mut self) {
        // A future that has panicked must not be polled again.
        if let Some(request) = self.0.take()
            && !std::thread::panicking()
            && Handle::try_current().is_ok()
        {
            task::spawn(request);
        }
    }
}
