//! Keeps a call with a short `wait` from being refused by a release that its own process has begun.
//!
//! A waiter normally receives such a lock through the queue, but a short wait can end before the
//! release does. The call then makes one plain attempt, which waits for the release if it is refused.

use super::acquiring::Acquiring;
use super::claim::NoLock;
use crate::LockError;
use crate::base::erased::boxed;
use crate::lease::Leased;
use crate::queue::{Front, HandOvers};

impl Acquiring<'_> {
    /// Returns whether the call's wait could end before an earlier call has released its keys.
    pub(super) fn may_outrun_release(&self) -> bool {
        // The call's first attempt and its request to join the queue can each take one timeout.
        let request = self.request();
        self.deadline.saturating_since(self.started) < 2 * request.settings.command_timeout
            && self.call.engine.tokens().make_way_for(&request.keys)
    }

    /// Waits for the locks as usual, and makes one more attempt if they are still busy.
    pub(super) async fn wait_behind_release(
        &mut self,
    ) -> Result<(Leased, Option<(Front, HandOvers)>), NoLock> {
        let request = self.request();
        let waited = if request.keys.len() == 1 {
            boxed(self.wait_for_one()).await
        } else {
            boxed(self.wait_for_several()).await
        };
        if !matches!(waited, Err(NoLock::Failed(LockError::Busy { .. }))) {
            return waited;
        }

        Ok((self.try_last().await?, None))
    }
}
