//! Releases the locks of a call that has a result to save or an at-most-once mark to close.
//!
//! Normally, one request saves the result and releases the locks. If that request can't delete the
//! call's mark, the call waits for a second request. If the locks were lost or can't be released
//! yet, the watchdog saves the result.
//!
//! Until the store confirms or rejects a result, later calls in the same process return that result
//! too. If the store rejects it with a permanent error, the watchdog keeps trying for one `ttl` or
//! until `shutdown`, and then saves a tombstone. After a transient error, such as a full disk, the
//! watchdog holds the lock and keeps trying for as long as the result would have been kept. With
//! `replica_acks`, the lock is held until the replicas have confirmed the result.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::LockGuard;
use crate::LostReason;
use crate::admission::{Lane, Permit};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::release::{NotReleased, report};
use crate::request::{CallResult, Fate, ResultMark};

impl LockGuard {
    /// Sets the result to save with the release. For an at-most-once call, this also records that
    /// the call has returned.
    pub(in crate::call) fn save(&mut self, result: Option<String>) {
        let mark = self.mark_for(result.is_some());
        let request = self.lease.request();
        if let (Some(text), Some(keep), Some(key)) =
            (result, request.settings.idempotent, request.result_key())
        {
            self.result = Some(CallResult::new(key.clone(), text, keep, mark));
        }
    }

    /// Like [`save`](Self::save), for a result that a lower attribute has replayed from `record`.
    /// This call's gate hasn't run, so another attempt may have left its key in doubt.
    pub(in crate::call) fn save_replay(&mut self, result: String, record: Arc<str>) {
        match self.attempt {
            Some(_) => self.replay = Some(Box::new((result, record))),
            None => self.save(Some(result)),
        }
    }

    /// Records that an at-most-once call has returned. If the call has a result, returns the call's
    /// mark, which has to be cleaned up once the result is saved.
    fn mark_for(&mut self, has_result: bool) -> Option<ResultMark> {
        if has_result {
            // The mark must not be deleted until the result is saved, which may be after this guard
            // is dropped. The result therefore takes ownership of the attempt.
            return Some(self.attempt.take()?.returned_result());
        }

        if self.lease.is_saved_in_transaction() {
            self.attempt.take()?.returned_in_transaction();
        } else {
            // Background work that delays the release might still have side effects, so the attempt
            // doesn't end until the lock is released.
            self.attempt.as_ref()?.returned_no_result();
        }
        None
    }

    /// Saves the result and releases the locks in one request.
    ///
    /// The caller's runtime may be blocked before it sends the request, or the store may be slow.
    /// The lease therefore stays in the watchdog's schedule until the result is saved, and the
    /// watchdog steps in if the reply is overdue.
    pub(super) async fn save_and_release(&mut self) -> Result<(), NotReleased> {
        let remaining = self.lease.end().map_err(NotReleased::Lost)?;
        let lease_end = Time::after(remaining);
        let timeout = self.release_timeout(remaining);

        self.backup = self.call.engine.watchdog.park_result(
            &self.lease,
            self.acquisition(),
            timeout.min(remaining / 2),
        );

        let answer = self.send_release(timeout).await;
        if answer.as_ref().is_ok_and(|outcome| outcome.is_saved)
            && let Some(result) = &self.result
        {
            result.settle(Fate::Saved);
        }

        if answer.is_ok() {
            self.call.engine.watchdog.unwatch(&self.lease);
            let was_taken_over = self
                .backup
                .take()
                .is_some_and(|backup| backup.take().is_none());

            // The watchdog raced with this request and might have released the locks first, so don't
            // report them as lost.
            if was_taken_over && self.fate().is_undisputed() {
                self.publish_result().await;
                return Ok(());
            }
        }

        match report(
            &self.call.engine,
            &self.lease,
            self.lease.acquisition(),
            answer,
        ) {
            Err(NotReleased::Lost(reason)) => {
                match &self.result {
                    Some(result) if result.fate() == Fate::Saved => result.mark_closed().await,
                    _ => boxed(self.save_while_held()).await,
                }
                Err(NotReleased::Lost(reason))
            }
            // The release failed and the lease has expired, for example because this process was
            // paused. Report the lock as lost, because another caller might have repeated the work.
            // If nobody has, the watchdog still saves the result.
            Err(NotReleased::Failed(_)) if Time::now() >= lease_end && !self.is_result_safe() => {
                Err(NotReleased::Lost(LostReason::Expired))
            }
            released => {
                // Publish the result to local waiters even if the watchdog hasn't saved it yet.
                self.publish_result().await;
                released
            }
        }
    }

    /// Returns whether the result has been saved, or the lock still prevents other callers from
    /// repeating the work.
    fn is_result_safe(&self) -> bool {
        // Check the lease first. The watchdog records the fate before it stops renewing the lease,
        // so a save that completes between the two checks can't make both return `false`.
        self.lease.is_kept_for_result() || self.fate().is_undisputed()
    }

    fn fate(&self) -> Fate {
        self.result.as_ref().map_or(Fate::Unsaved, |it| it.fate())
    }

    /// Sends the result of an idempotent call to the local waiters. An at-most-once call first
    /// waits for the final write to its mark.
    async fn publish_result(&self) {
        let Some(result) = &self.result else { return };
        result.mark_closed().await;
        if let Some((front, _)) = &self.front {
            front.queue.publish(result.text.clone());
        }
    }

    /// Waits until admission control has capacity for a large result, and then saves the result and
    /// releases the locks.
    ///
    /// The lease is renewed during the wait. A shutdown or an outage ends the wait early. If
    /// renewals are failing, the wait also ends once only a third of the `ttl` remains.
    pub(super) async fn upload_and_release(&mut self, lane: Lane) -> Result<(), NotReleased> {
        let engine = self.call.engine.clone();
        let request = self.lease.request().clone();
        let mut admitted = pin!(engine.admission().admit(&request.keys, lane));
        let mut permit = Permit::default();

        while let Some(spare) = self.lease.remaining().checked_sub(request.settings.ttl / 3) {
            let until = Time::after(spare + Duration::from_millis(1));
            if let Some(admitted) = engine
                .until_or_closed(until, admitted.as_mut())
                .await
                .transpose()
            {
                permit = admitted.ok().and_then(Result::ok).unwrap_or_default();
                break;
            }
        }

        permit.watch(pin!(self.save_and_release())).await
    }

    /// Tells the watchdog to save the result, if there is one.
    ///
    /// The result can be saved even if the lock was lost, unless another call has since acquired
    /// the lock or saved a result.
    pub(super) async fn save_while_held(&mut self) {
        let Some(result) = self.result.take() else {
            return;
        };

        let engine = &self.call.engine;
        let saving = engine.watchdog.save_while_held(&self.lease, result.clone());

        // Wait for at most one command timeout, as a release does, so that an outage doesn't block
        // the caller. The watchdog keeps trying to save the result.
        let _ = engine
            .until(Time::after(self.lease.settings().command_timeout), saving)
            .await;
        result.mark_closed().await;

        if let Some((front, _)) = &self.front
            && self.lease.is_held()
        {
            front.queue.publish(result.text.clone());
        }
    }

    /// Starts saving the result of a dropped guard, if no release is about to carry it because an
    /// outer call or background work still uses the lock.
    pub(super) fn save_if_lock_is_in_use(&mut self) {
        let lease = &self.lease;
        if let Some(result) = self.result.take_if(|_| lease.is_nested() || !lease.seal()) {
            drop(self.call.engine.watchdog.save_while_held(lease, result));
        }
    }

    /// Sends the final write to an at-most-once call's mark, before the next caller can read the
    /// mark. Returns `false` if the write failed or can't be sent yet, in which case the guard's
    /// `Drop` takes care of it.
    pub(super) async fn close_mark_before_release(&mut self) -> bool {
        if let (Some(replay), Some(attempt)) = (self.replay.take(), &self.attempt) {
            let (result, record) = *replay;
            let is_accepted = attempt.accepts_replay(&record).await;
            self.save(is_accepted.then_some(result));
        }

        let Some(attempt) = self
            .attempt
            .as_ref()
            .filter(|attempt| attempt.blocks_release())
        else {
            return true;
        };

        // Don't close the mark while other work retains the lease or the attempt, because that work
        // may still have side effects.
        if !self.lease.seal() || self.lease.retained_attempt().is_some() {
            return false;
        }

        // If the caller stops polling during the write, its lock has to expire.
        let latest = Time::after(self.lease.settings().ttl);
        self.call.engine.watchdog.renew_until(&self.lease, latest);

        attempt.work_ended();
        attempt.close().await.is_ok()
    }
}
