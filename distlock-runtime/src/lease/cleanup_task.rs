//! One attempt at a [`Cleanup`], which runs as a task on the watchdog's runtime.
//!
//! 1. Wait for a permit, even if that means waiting out an outage.
//! 2. Save the result, if there is one. The lock isn't released until the save has succeeded or
//!    been abandoned, because another call would otherwise repeat the work.
//! 3. Release the locks, unless a call still holds them.
//! 4. Schedule a retry, or drop the cleanup.
//!
//! The requests use the lock manager's command timeout rather than the call's shorter one.
//! Otherwise, requests to a slow store would always time out, and would be repeated for as long as
//! the store stayed slow.
//!
//! Step 4 ([`CleanupTask::finish`]) happens exactly once on every path, even after a panic. It
//! decrements the count of in-flight releases that a shutdown waits for.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::cleanup::{Cleanup, Kind, Next};
use super::release::release;
use super::save::{renew_unsaved, save, save_tombstone};
use super::shared::Shared;
use crate::admission::{Lane, Permit};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::task;
use crate::request::{Acquisition, SaveOutcome};
use crate::store::{Released, Store, StoreError};

const NOT_ACCEPTED: &str = "the store didn't accept the result in time";
const NO_ANSWER: &str = "the store didn't confirm the release within the lock's `ttl`";

/// One attempt to save and release. It is counted in `Workload::releasing` until it has finished.
pub(super) struct CleanupTask {
    shared: Arc<Shared>,
    /// `None` once the attempt has finished.
    cleanup: Option<Cleanup>,
}

impl CleanupTask {
    /// Spawns a task for each cleanup.
    pub(super) fn spawn(shared: &Arc<Shared>, cleanups: Vec<Cleanup>) {
        for cleanup in cleanups {
            task::spawn(
                CleanupTask {
                    shared: shared.clone(),
                    cleanup: Some(cleanup),
                }
                .run(),
            );
        }
    }

    async fn run(mut self) {
        let Some(_permit) = self.admit().await else {
            return;
        };

        // Box these futures, so that a task that is only waiting for its permit stays small.
        if boxed(self.save_result()).await.is_continue() {
            boxed(self.release_locks()).await;
        }
    }

    /// Waits for a permit. If the locks expire first, finishes the attempt and returns `None`.
    async fn admit(&mut self) -> Option<Permit> {
        let cleanup = self.cleanup.as_ref()?;
        let acquisition = cleanup.acquisition.clone();
        let time = cleanup.expires.remaining();
        let lane = acquisition
            .result()
            .map_or(Lane::Cleanup, |result| Lane::of_result(&result.text));

        let admitted = self
            .shared
            .admission
            .admit_when_up(&acquisition.request, lane, |_| ());
        let permit = tokio::time::timeout(time, admitted).await.ok();

        let is_reported = cleanup.is_reported;
        if permit.is_none() && self.finish(Err(&StoreError::transient("the store is down"))) {
            match acquisition.result() {
                Some(_) => acquisition.reporter().result_lost(NOT_ACCEPTED),
                None if is_reported => {}
                None => acquisition.reporter().left_to_expire(NO_ANSWER),
            }
        }
        permit
    }

    /// Saves the result, if there is one. Returns `Break` if the locks must not be released now.
    async fn save_result(&mut self) -> ControlFlow<()> {
        let Some(cleanup) = &mut self.cleanup else {
            return ControlFlow::Break(());
        };

        let store = &*self.shared.store;
        let timeout = self.shared.admission.timeout;
        let acquisition = cleanup.acquisition.clone();
        let Some(result) = acquisition.result() else {
            return ControlFlow::Continue(());
        };

        let reporter = acquisition.reporter();
        let is_shutting_down = self.shared.lock().schedule.is_shutting_down;
        let is_saved = match save_or_postpone(store, &acquisition, timeout).await {
            Ok(Saving::Over { is_saved }) => {
                result.close_mark(SaveOutcome::saved_if(is_saved));
                is_saved
            }
            Ok(Saving::Postponed) => {
                if self.finish(Err(&StoreError::transient("another call holds the key"))) {
                    reporter.result_lost(NOT_ACCEPTED);
                }
                return ControlFlow::Break(());
            }
            Err(error) => {
                let is_refusal = renew_unsaved(store, &acquisition, &error, timeout).await;
                let gives_up =
                    is_refusal && (is_shutting_down || cleanup.is_refused_for_a_ttl(Time::now()));

                if !gives_up {
                    self.shared
                        .admission
                        .breaker
                        .record(&acquisition.request.keys, Some(&error));
                    reporter.saving_failed(&error);
                    if self.finish(Err(&error)) {
                        reporter.result_lost(NOT_ACCEPTED);
                    }
                    return ControlFlow::Break(());
                }

                let has_tombstone = save_tombstone(store, &acquisition, timeout).await;
                reporter.saving_refused(&error, has_tombstone);
                result.close_mark(SaveOutcome::saved_if(has_tombstone));
                // Treat the abandoned save as a success. The lock wasn't lost, so the call should
                // still return its value.
                true
            }
        };

        // Set `is_saved` before stopping the renewals. `LockGuard::is_result_safe` checks for
        // renewals first and `is_saved` second, so at least one of its checks succeeds.
        result.is_saved.store(is_saved, Ordering::Release);
        result.is_final.store(true, Ordering::Release);
        if let Some(lease) = cleanup.lease() {
            self.shared.lock().schedule.unwatch(lease);
        }

        if !is_saved {
            reporter.result_lost("the lock was lost and another call has since acquired it");
        }

        // Replace `kind` only after logging. If the application's logger panics, the cleanup is
        // retried, and without its `Kind::Save` the retry would release locks that a call still
        // holds.
        let kind = std::mem::replace(&mut cleanup.kind, Kind::Release);
        let Kind::Save(retention, holder) = kind else {
            cleanup.forget_result();
            return ControlFlow::Continue(());
        };

        drop(retention);
        // Sending fails harmlessly if the call was dropped or has stopped waiting.
        let _ = holder.send(is_saved);
        self.finish(Ok(Released {
            held: true,
            settled: true,
        }));
        ControlFlow::Break(())
    }

    /// Sends the release, finishes the attempt, and reports the outcome.
    async fn release_locks(&mut self) {
        let Some(cleanup) = &self.cleanup else {
            return;
        };

        let acquisition = cleanup.acquisition.clone();
        debug_assert!(
            acquisition.result().is_none() && !matches!(cleanup.kind, Kind::Save(..)),
            "a lock is released only after its result is saved or given up, and its call has ended"
        );
        let is_reported = cleanup.is_reported;
        let reporter = acquisition.reporter();

        let timeout = self.shared.admission.timeout;
        let released = release(&*self.shared.store, &acquisition, timeout).await;
        let answer = released.map(|outcome| outcome.released);
        self.shared
            .admission
            .breaker
            .record_release(&acquisition.request.keys, answer.as_ref());

        // `finish` may set `is_reported`, so the report uses the value from before the release.
        let is_given_up = self.finish(answer.as_ref().copied());
        match answer {
            _ if is_reported => {}
            Ok(released) => reporter.cleaned_up(released),
            Err(_) if is_given_up => reporter.left_to_expire(NO_ANSWER),
            Err(error) => reporter.release_failed(&error),
        }
    }

    /// Finishes this attempt, and schedules the next one if necessary. Returns whether the locks
    /// have been left to expire. Only the first call to this method has any effect.
    fn finish(&mut self, answer: Result<Released, &StoreError>) -> bool {
        let Some(mut cleanup) = self.cleanup.take() else {
            return false;
        };

        let next = cleanup.answered(answer, Time::now());
        if next == Next::LeftToExpire && answer.is_err() && !cleanup.is_overdue {
            task::spawn(release_after_outage(
                self.shared.clone(),
                cleanup.acquisition.saving(None),
            ));
        }

        let mut state = self.shared.lock();
        debug_assert!(state.releasing > 0, "each attempt was counted");
        state.releasing = state.releasing.saturating_sub(1);
        let left = match next {
            Next::Done => None,
            Next::LeftToExpire => Some(Box::new(cleanup)),
            // If the schedule is full, `add` hands the cleanup back and the locks are left to
            // expire.
            Next::At(at) => state.schedule.add(cleanup, at).err(),
        };

        // If the cleanup was abandoned, stop renewing the lease for its unsaved result. Otherwise,
        // the lease would be renewed forever.
        if let Some(lease) = left.as_ref().and_then(|left| left.lease()) {
            state.schedule.unwatch(lease);
        }
        drop(state);

        self.shared.wake.notify_one();
        self.shared.cleanup_ended.notify_waiters();
        left.is_some()
    }
}

/// The outcome of one attempt to save a result.
enum Saving {
    Over {
        is_saved: bool,
    },
    /// The save should be retried later. Another call holds the lock, but the mark shows that the
    /// work hasn't started again. The other call might just report that the key is in doubt and
    /// release the lock, after which the save can succeed.
    Postponed,
}

async fn save_or_postpone(
    store: &dyn Store,
    acquisition: &Acquisition,
    timeout: Duration,
) -> Result<Saving, StoreError> {
    let is_saved = save(store, acquisition, None, timeout).await?;

    let mark = acquisition.result().and_then(|result| result.mark.as_ref());
    if !is_saved
        && let Some(mark) = mark
        && mark.attempt.awaits_result().await?
    {
        return Ok(Saving::Postponed);
    }

    Ok(Saving::Over { is_saved })
}

/// Releases the locks one more time when an outage ends.
///
/// When a paused server resumes, it executes its pending requests no matter how old they are, so it
/// may set a lock long after the `ttl` has passed. Neither a shutdown nor the watchdog's thread
/// waits for this task.
async fn release_after_outage(shared: Arc<Shared>, acquisition: Acquisition) {
    if shared
        .admission
        .breaker
        .recovery(&acquisition.request.keys)
        .await
    {
        shared.release(
            Cleanup {
                is_overdue: true,
                ..Cleanup::unsettled(acquisition)
            },
            Time::now(),
        );
    }
}

impl Drop for CleanupTask {
    /// Schedules a retry if the store has panicked.
    fn drop(&mut self) {
        self.finish(Err(&StoreError::unanswered("the store panicked")));
    }
}
