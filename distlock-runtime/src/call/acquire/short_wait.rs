//! Keeps a call with a short `wait` from being refused by a release that its own process has begun.
//!
//! A waiter normally receives such a lock through the queue, but a short wait can end before the
//! release does. The call then makes one plain attempt, which waits for the release if it is refused.

use std::time::Duration;

use super::acquiring::Acquiring;
use super::claim::NoLock;
use crate::LockError;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::lease::Lease;
use crate::queue::{Front, HandOvers};
use crate::request::Acquisition;

/// A wait of this length normally lasts until a release has reached the store and woken the waiter.
const LONG_WAIT: Duration = Duration::from_secs(1);

impl Acquiring<'_> {
    /// Returns whether the call's wait could end before an earlier call has released its keys.
    pub(super) fn may_outrun_release(&self) -> bool {
        self.deadline.saturating_since(self.started) < LONG_WAIT
            && self.call.engine.make_way_for(&self.request().keys)
    }

    /// Returns the deadline for an attempt that may first wait for an earlier call's release. If that
    /// wait were cut short, the call would blame the store for not responding.
    pub(super) fn deadline_behind_release(&self) -> Time {
        let deadline = self.deadline_for_an_answer();
        if self.call.engine.make_way_for(&self.request().keys) {
            deadline.max(Time::after(LONG_WAIT))
        } else {
            deadline
        }
    }

    /// Waits for the locks as usual, and makes one more attempt if they are still busy.
    pub(super) async fn wait_behind_release(
        &mut self,
    ) -> Result<(Lease, Option<(Front, HandOvers)>), NoLock> {
        let request = self.request();
        let waited = if request.keys.len() == 1 {
            boxed(self.wait_for_one()).await
        } else {
            boxed(self.wait_for_several()).await
        };
        if !matches!(waited, Err(NoLock::Failed(LockError::Busy { .. }))) {
            return waited;
        }

        // The call has left its queues, and its token may have been sent in a release.
        self.front = None;
        self.claim.replace(Acquisition::new(request.clone()));

        let admitted = self.admit(None).await?;
        let timeout = request.settings.command_timeout;
        match boxed(self.claim.acquire(admitted, timeout, None)).await {
            Ok(lease) => Ok((lease, None)),
            Err(refused) => Err(self.give_up(refused)),
        }
    }
}
