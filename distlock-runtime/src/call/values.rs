//! The requests for small values that distlock keeps as saved results, and replaces by
//! compare-and-swap: the marks of at-most-once calls, and the state of jobs.

use std::sync::Arc;

use super::engine::Engine;
use crate::admission::{Lane, Permit};
use crate::clock::Time;
use crate::request::{Acquisition, Request};
use crate::store::{Lock, Replacement, StoreError, key_is_busy};

/// The reason for a request, which decides how it waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Work waits for the write. Replicas confirm it, as they confirm a lock.
    Start,
    /// The work is running or has ended. Like a renewal, the write doesn't wait for replicas.
    Progress,
    /// The key has its result, so nobody waits for the write.
    Deletion,
    /// An operator's request, which bypasses admission control.
    Operator,
}

/// The outcome of a compare-and-swap.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Swap {
    /// The store had the expected value, and has replaced it.
    Done,
    /// The store has this other value, or none, and has changed nothing.
    Found(Option<String>),
}

impl Engine {
    /// Reads the value under the first key of `request`, once admission control allows it.
    pub(crate) async fn read_value(&self, request: &Request) -> Result<Option<String>, StoreError> {
        let _permit = self.admit(request, Purpose::Progress).await?;
        let lock = request.lock(request.keys.first(), "", request.settings.command_timeout);
        self.store.result(lock).await
    }

    /// Replaces the value under the first key of `request`, if it is the expected one.
    pub(crate) async fn replace_value(
        &self,
        request: &Arc<Request>,
        Replacement { old, new, keep }: Replacement<'_>,
        purpose: Purpose,
    ) -> Result<Swap, StoreError> {
        let _permit = self.admit(request, purpose).await?;
        let mut acquisition = Acquisition::new(request.clone());
        acquisition.note_time();
        // The guard is armed before the request is sent, because this future may be dropped while
        // the store has the lock.
        let mut guard = ReleaseOnDrop {
            engine: self,
            acquisition: &acquisition,
            is_needed: true,
        };
        let locks = acquisition.locks(request.settings.command_timeout);
        let lock = Lock {
            is_of_holder: matches!(purpose, Purpose::Progress | Purpose::Deletion),
            ..*locks.first().ok_or_else(key_is_busy)?
        };
        let found = self.store.replace_result(lock, old, new, keep).await;
        guard.is_needed = found.as_ref().is_err_and(StoreError::is_unsettled);
        let found = found?;
        if found.as_deref() == old {
            Ok(Swap::Done)
        } else {
            Ok(Swap::Found(found))
        }
    }

    /// Waits for a permit, for at most one command timeout.
    ///
    /// These requests share the lanes of releases. Acquisitions yield to those, so calls can't
    /// start faster than their values are written and deleted.
    pub(super) async fn admit(
        &self,
        request: &Request,
        purpose: Purpose,
    ) -> Result<Permit, StoreError> {
        let lane = match purpose {
            Purpose::Start | Purpose::Progress => Lane::Save,
            Purpose::Deletion => Lane::Cleanup,
            Purpose::Operator => return Ok(Permit::default()),
        };
        let admission = self.admission();
        if let Some(permit) = admission.try_admit(&request.keys, lane) {
            return Ok(permit);
        }
        let admitted = Box::pin(admission.admit(&request.keys, lane));
        let until = Time::after(request.settings.command_timeout);
        match self.until(until, admitted).await {
            Ok(Some(admitted)) => admitted.map_err(|outage| outage.error.nothing_done()),
            _ => Err(StoreError::transient(
                "the store is overloaded: earlier requests are still queued",
            )),
        }
    }
}

/// Has the watchdog release the lock that the default of `Store::replace_result` may have left.
struct ReleaseOnDrop<'a> {
    engine: &'a Engine,
    acquisition: &'a Acquisition,
    is_needed: bool,
}

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        if self.is_needed {
            self.engine.watchdog.release(self.acquisition.clone());
        }
    }
}
