use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::cleanup::{Cleanup, Next};
use super::release::release;
use super::save::{TOMBSTONE, renew_unsaved, save};
use super::shared::Shared;
use crate::admission::{Lane, Permit};
use crate::clock::Time;
use crate::request::Acquisition;
use crate::store::{Released, StoreError};
use crate::task;

const NOT_ACCEPTED: &str = "the store didn't accept it in time";
const NO_ANSWER: &str = "no answer within its ttl";

/// The release of a leftover on its way. It counts until its outcome is known.
pub(super) struct CleanupTask {
    shared: Arc<Shared>,
    cleanup: Option<Cleanup>,
}

impl CleanupTask {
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
        if Box::pin(self.save_result()).await.is_continue() {
            Box::pin(self.release_locks()).await;
        }
    }

    /// Waits until the store takes the request, or until the locks have expired.
    async fn admit(&mut self) -> Option<Permit> {
        let cleanup = self.cleanup.as_mut()?;
        let acquisition = cleanup.acquisition.clone();
        let time = cleanup.expires.remaining();
        let lane = acquisition
            .result()
            .map_or(Lane::Cleanup, |result| Lane::of_result(&result.text));
        let admitted = self
            .shared
            .admission
            .admit_when_up(&acquisition.request, lane, |_| cleanup.note_outage());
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

    /// Saves the result, if there is one. Breaks if the locks are to stay.
    async fn save_result(&mut self) -> ControlFlow<()> {
        let Some(cleanup) = &mut self.cleanup else {
            return ControlFlow::Break(());
        };
        let store = &*self.shared.store;
        let acquisition = cleanup.acquisition.clone();
        let Some(result) = acquisition.result() else {
            return ControlFlow::Continue(());
        };
        let reporter = acquisition.reporter();
        let is_shutting_down = self.shared.lock().schedule.is_shutting_down;
        let is_saved = match save(store, &acquisition, None).await {
            Ok(is_saved) => is_saved,
            Err(error) => {
                let is_refusal = renew_unsaved(store, &acquisition, &error).await;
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
                // A tombstone gets one try in place of the refused result. The report says what
                // later calls get.
                let has_tombstone = save(store, &acquisition, Some(TOMBSTONE))
                    .await
                    .unwrap_or(false);
                reporter.saving_refused(&error, has_tombstone);
                true
            }
        };
        result.is_saved.store(is_saved, Ordering::Release);
        result.is_settled.store(true, Ordering::Release);
        if let Some(lease) = cleanup.lease.take() {
            self.shared.lock().schedule.unwatch(&lease);
        }
        if !is_saved {
            reporter.result_lost("the lock was lost before, and another call has taken it");
        }
        let Some((retention, holder)) = cleanup.holder.take() else {
            cleanup.forget_result();
            return ControlFlow::Continue(());
        };
        drop(retention);
        // The call may be gone.
        let _ = holder.send(is_saved);
        self.finish(Ok(Released {
            held: true,
            settled: true,
        }));
        ControlFlow::Break(())
    }

    async fn release_locks(&mut self) {
        let Some(cleanup) = &self.cleanup else {
            return;
        };
        let acquisition = cleanup.acquisition.clone();
        let is_reported = cleanup.is_reported;
        let reporter = acquisition.reporter();
        let timeout = acquisition.request.settings.command_timeout;
        let released = release(&*self.shared.store, &acquisition, timeout).await;
        let answer = released.map(|outcome| outcome.released);
        self.shared
            .admission
            .breaker
            .record_release(&acquisition.request.keys, answer.as_ref());
        let is_given_up = self.finish(answer.as_ref().copied());
        match answer {
            _ if is_reported => {}
            Ok(released) => reporter.cleaned_up(released),
            Err(_) if is_given_up => reporter.left_to_expire(NO_ANSWER),
            Err(error) => reporter.release_failed(&error),
        }
    }

    /// Ends the release, or has it repeated. Returns whether the locks are left to expire.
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
        state.releasing = state.releasing.saturating_sub(1);
        let left = match next {
            Next::Done => None,
            Next::LeftToExpire => Some(Box::new(cleanup)),
            Next::At(at) => state.schedule.add(cleanup, at).err(),
        };
        if let Some(lease) = left.as_ref().and_then(|left| left.lease.as_ref()) {
            state.schedule.unwatch(lease);
        }
        drop(state);
        self.shared.wake.notify_one();
        self.shared.settled.notify_waiters();
        left.is_some()
    }
}

/// A paused server runs its pending requests when it resumes, however old they are. So an expired
/// lock may appear only then. Neither a shutdown nor the watchdog's thread waits for this.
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
    /// If the store panics, the release is repeated.
    fn drop(&mut self) {
        self.finish(Err(&StoreError::unanswered("the store panicked")));
    }
}
