//! Saves a finished call's result on the watchdog's runtime, and retries until the store has
//! accepted or rejected it. `save.rs` sends the requests.
//!
//! A [`SaveTask`] never releases a lock, because an outer call, a blocking closure or the next local
//! caller may be using its token. It isn't a `Cleanup` and can't turn into one: however it ends,
//! even after a panic in the store or the logger, it only returns a [`Fate`].
//!
//! Like a cleanup, it waits out an outage, and uses the lock manager's command timeout.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::time::{sleep, timeout};

use super::cleanup::Streak;
use super::save::{renew_unsaved, save, save_tombstone};
use super::schedule::MAX_CLEANUPS;
use super::shared::Shared;
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::events;
use crate::request::{Acquisition, CallResult, Fate};
use crate::store::StoreError;

/// The attempts to save one result.
pub(super) struct SaveTask<'a> {
    shared: &'a Shared,
    acquisition: &'a Acquisition,
    result: &'a CallResult,
    /// When to give up. By this time, both the result and the locks would have expired.
    expires: Time,
    /// When the store first rejected the result.
    refused_at: Option<Time>,
}

impl SaveTask<'_> {
    /// Saves the result of `acquisition`, if it has one, and returns its fate.
    pub(super) async fn run(shared: &Shared, acquisition: &Acquisition) -> Fate {
        let Some(result) = acquisition.result() else {
            return Fate::Saved;
        };

        let mut task = SaveTask {
            shared,
            acquisition,
            result,
            expires: Time::after(result.keep.max(acquisition.request.settings.ttl)),
            refused_at: None,
        };
        let fate = task.retry().await;

        let why = match fate {
            Fate::Saved | Fate::Discarded => return fate,
            Fate::Superseded => "the lock was lost and another call has since acquired it",
            Fate::Unsaved => "the store didn't accept the result in time",
        };
        let _ = events::contained(|| acquisition.reporter().result_lost(why));
        fate
    }

    /// Makes attempts until one is conclusive, time runs out, or the watchdog has too many saves
    /// and releases to retry.
    async fn retry(&mut self) -> Fate {
        let ttl = self.acquisition.request.settings.ttl;
        let mut failures = 0_u32;

        loop {
            let fate = unsaved_on_panic(self.attempt()).await;
            if fate != Fate::Unsaved {
                self.result.settle(fate);
                return fate;
            }

            failures = failures.saturating_add(1);
            let pause = Streak::Unanswered(failures).pause(ttl);
            let is_overloaded = self.shared.lock().releasing > MAX_CLEANUPS;
            if pause > self.expires.remaining() || is_overloaded {
                return Fate::Unsaved;
            }
            sleep(pause).await;
        }
    }

    /// Waits for a permit, and tries once to save the result.
    async fn attempt(&mut self) -> Fate {
        let (store, admission) = (&*self.shared.store, &self.shared.admission);
        let acquisition = self.acquisition;

        let lane = Lane::of_result(&self.result.text);
        let admitted = admission.admit_when_up(&acquisition.request, lane, |_| ());
        let Ok(_permit) = timeout(self.expires.remaining(), admitted).await else {
            return Fate::Unsaved;
        };

        let error = match self.send().await {
            Ok(fate) => return fate,
            Err(error) => error,
        };

        let reporter = acquisition.reporter();
        let is_refusal = renew_unsaved(store, acquisition, &error, admission.timeout).await;
        if !(is_refusal && self.gives_up_after_refusal()) {
            let keys = &acquisition.request.keys;
            admission.breaker.record(keys, Some(&error));
            reporter.saving_failed(&error);
            return Fate::Unsaved;
        }

        let has_tombstone = save_tombstone(store, acquisition, admission.timeout).await;
        let _ = events::contained(|| reporter.saving_refused(&error, has_tombstone));
        if has_tombstone {
            Fate::Saved
        } else {
            Fate::Discarded
        }
    }

    /// Sends the result once.
    async fn send(&self) -> Result<Fate, StoreError> {
        let Shared {
            store, admission, ..
        } = self.shared;
        if save(&**store, self.acquisition, None, admission.timeout).await? {
            return Ok(Fate::Saved);
        }

        // The retries can last as long as the other holder, and local calls gain nothing by waiting.
        self.shared.pending.lost(&self.acquisition.request);

        // Another call holds the lock, but the mark may show that the work hasn't started again.
        // That call might just report that the key is in doubt and release the lock, after which
        // the save can succeed.
        if let Some(mark) = &self.result.mark
            && mark.attempt.awaits_result().await?
        {
            return Ok(Fate::Unsaved);
        }

        Ok(Fate::Superseded)
    }

    /// Records that the store has rejected the result. Returns `true` during a shutdown, or once a
    /// full `ttl` has passed since the first rejection.
    ///
    /// Until then, the lock stays held, so other callers are kept out just as they would be after a
    /// crash.
    fn gives_up_after_refusal(&mut self) -> bool {
        let refused_for = self.refused_at.get_or_insert_with(Time::now).age();
        refused_for >= self.acquisition.request.settings.ttl
            || self.shared.lock().schedule.is_shutting_down
    }
}

/// Treats a panic in the store or the application's logger as a failed attempt.
async fn unsaved_on_panic(attempt: impl Future<Output = Fate>) -> Fate {
    let mut attempt = pin!(attempt);
    poll_fn(|cx| {
        events::contained(|| attempt.as_mut().poll(cx)).unwrap_or(Poll::Ready(Fate::Unsaved))
    })
    .await
}
