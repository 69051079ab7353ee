//! Saves a finished call's result on the watchdog's runtime, and retries until the store has
//! accepted or rejected it. `save.rs` sends the requests.
//!
//! A save never releases a lock, because an outer call, a blocking closure or the next local caller
//! may be using its token. However it ends, even after a panic in the store or the logger, it only
//! tells the token's record that it has ended.
//!
//! Like the watchdog's releases, it waits out an outage, and uses the lock manager's command timeout.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::Lease;
use super::retention::Retention;
use super::retry::pause_after_failures;
use super::save::{renew_unsaved, save, save_tombstone};
use super::state::Event;
use super::tokens::{TokenRef, Tokens};
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::request::{Acquisition, CallResult, Fate};
use crate::store::StoreError;
use crate::{LostReason, events};

/// Saves the result in `locks`, which the record of `token` already counts. `root` is their lease.
/// If its call hasn't ended yet, `retention` delays that end.
pub(super) async fn run(
    token: TokenRef,
    root: Lease,
    locks: Acquisition,
    retention: Option<Retention>,
) {
    let Some(result) = locks.result() else { return };
    let mut task = SaveTask {
        token: &token,
        acquisition: &locks,
        result,
        expires: Time::after(result.keep.max(locks.request.settings.ttl)),
        refused_at: None,
    };
    let fate = boxed(task.retry()).await;

    let _ = events::contained(|| match fate {
        Fate::Saved | Fate::Discarded => {}
        Fate::Unsaved => {
            let why = "the store didn't accept the result in time";
            locks.reporter().result_lost(why);
        }
        Fate::Superseded => {
            // Mark the lease as lost before the save ends, so that the lock isn't handed over.
            root.lose(LostReason::Gone, 0);
            let why = "the lock was lost and another call has since acquired it";
            locks.reporter().result_lost(why);
        }
    });

    // Dropping the retention may start the release, and a shutdown must not slip in before that.
    let closing = token.clone().begin_closing();

    // The result has its fate before the renewals stop. `LockGuard::save_and_release` checks for
    // renewals first and the fate second, so at least one of its checks succeeds.
    let is_ours = |it: &Acquisition| it.result().is_some_and(|it| Arc::ptr_eq(it, result));
    token.update(|entry| {
        entry.saving.retain(|it| !is_ours(it));
        entry.state.step(Event::SaveEnded, Time::now());
    });
    drop((retention, closing));
}

/// The attempts to save one result.
struct SaveTask<'a> {
    token: &'a TokenRef,
    acquisition: &'a Acquisition,
    result: &'a CallResult,
    /// When to give up. By this time, both the result and the locks would have expired.
    expires: Time,
    /// When the store first rejected the result.
    refused_at: Option<Time>,
}

impl SaveTask<'_> {
    /// Makes attempts until one is conclusive, time runs out, or the watchdog has too many saves
    /// and releases to retry.
    async fn retry(&mut self) -> Fate {
        let ttl = self.acquisition.request.settings.ttl;
        let mut failures = 0_u32;

        loop {
            // Treat a panic in the store or the application's logger as a failed attempt.
            let attempt = AssertUnwindSafe(self.attempt()).catch_unwind();
            let fate = attempt.await.unwrap_or(Fate::Unsaved);
            if fate != Fate::Unsaved {
                self.result.settle(fate);
                return fate;
            }

            failures = failures.saturating_add(1);
            let pause = pause_after_failures(failures, ttl);
            if pause > self.expires.remaining() || self.token.tokens.is_overloaded() {
                return Fate::Unsaved;
            }
            sleep(pause).await;
        }
    }

    /// Waits for a permit, and tries once to save the result.
    async fn attempt(&mut self) -> Fate {
        let (store, admission) = (&*self.token.tokens.store, &self.token.tokens.admission);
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
        let Tokens {
            store, admission, ..
        } = &*self.token.tokens;
        if save(&**store, self.acquisition, None, admission.timeout).await? {
            return Ok(Fate::Saved);
        }

        // The retries can last as long as the other holder, and local calls gain nothing by waiting.
        self.token.step(Event::Superseded);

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
            || self.token.tokens.is_shutting_down.load(Ordering::SeqCst)
    }
}
