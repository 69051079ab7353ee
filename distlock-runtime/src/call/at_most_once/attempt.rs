//! One attempt of an at-most-once call, and the life cycle of its mark.
//!
//! The diagram has the usual path, and the list below has the shortcuts.
//!
//! ```text
//! Unmarked ◀─▶ NoEffect ◀─▶ Running ──▶ Ended ──▶ Closed
//! ```
//!
//! 1. The attempt enters `NoEffect` *before* it sends its mark, because a write without a reply may
//!    still arrive. It goes back to `Unmarked` if it finds an earlier attempt's mark.
//! 2. The gate enters `Running` before the body starts. A definite error leads back to `NoEffect`.
//! 3. A result leads to `Closed` without a write, if the mark expires before the result. Any other
//!    end of the body leads to `Ended`, as does a result from `recover`.
//! 4. Before the lock is released, a mark in `NoEffect` is cleared. One in `Ended` is cleared if
//!    the key has a result, and otherwise rewritten as ended. Both lead to `Closed`.

use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::format::{CLEARED, OwnMark, StoredMark};
use super::slot::Slot;
use crate::call::guard::LockGuard;
use crate::clock::Time;
use crate::lease::{Lease, Mark};
use crate::store::{Renewed, Reply, StoreError};
use crate::sync::Mutex;
use crate::{LockError, events, task};

/// The maximum backoff between two tries to close a mark.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// The state of an at-most-once call while it holds its lock.
pub(crate) struct MarkedAttempt {
    pub(super) lease: Lease,
    pub(super) slot: Slot,
    mark: OwnMark,
    phase: Mutex<Phase>,
    /// The mark of an earlier attempt, if this call has found one.
    found: Mutex<Option<StoredMark>>,
    /// The error with which the gate keeps the body from starting.
    pub(super) refusal: Mutex<Option<LockError>>,
}

/// The progress of an attempt, which decides what happens to its mark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The store has no mark of this attempt, and won't get one.
    Unmarked,
    /// The store may have the mark. The body hasn't started, or has returned a definite error.
    NoEffect,
    /// The store has confirmed the mark, and the body may be running.
    Running,
    /// The body or `recover` has ended, and may have had an effect.
    Ended,
    /// The mark needs no further write.
    Closed,
}

impl MarkedAttempt {
    /// Creates the attempt of an at-most-once call, and ties it to the guard and the lease. Returns
    /// `None` for any other call.
    pub(crate) fn attach(guard: &mut LockGuard) -> Option<Arc<MarkedAttempt>> {
        let lease = guard.lease();
        let request = lease.request();
        let key = request
            .result_key()
            .filter(|_| request.settings.at_most_once)?;
        let root = lease.root_of(key);
        let locks = root.acquisition().locks(Duration::ZERO);
        let token = locks
            .iter()
            .find(|lock| lock.key == key.as_str())
            .map_or("", |lock| lock.token);
        let attempt = Arc::new(MarkedAttempt {
            lease: lease.clone(),
            slot: Slot::of(guard.engine().clone(), request),
            mark: OwnMark::new(request, token, root.settings().ttl),
            phase: Mutex::new(Phase::Unmarked),
            found: Mutex::default(),
            refusal: Mutex::default(),
        });
        // Each renewal from now on refreshes the mark. The mark's first write covers the renewals
        // that were sent before.
        root.add_mark(Arc::downgrade(&attempt) as Weak<dyn Mark>);
        guard.mark = Some(attempt.clone());
        Some(attempt)
    }

    /// Writes the mark of this attempt, and returns `None`. If an earlier attempt has left a mark,
    /// returns that instead.
    ///
    /// `settled` is the text of an earlier mark that may be replaced, because `recover` has found
    /// nothing after `settle`.
    pub(super) async fn write_mark(
        &self,
        settled: Option<&str>,
    ) -> Result<Option<StoredMark>, StoreError> {
        let found = self.found.lock().clone().filter(|_| settled.is_none());
        let before = self.enter(Phase::NoEffect);
        // The fast path takes one request. A retry skips it, because the store may already have
        // this attempt's own mark.
        if before == Phase::Unmarked && settled.is_none() {
            if found.is_none()
                && self
                    .slot
                    .create(self.mark.text(true), self.mark.keep)
                    .await?
            {
                return Ok(None);
            }
            if let Some(earlier) = self.slot.read().await? {
                return Ok(Some(self.note_earlier(earlier)));
            }
        }
        // If a mark is kept for longer than its text says, it only seems younger. That is safe.
        let keep = found
            .as_ref()
            .map_or(self.mark.keep, |found| found.keep.max(self.mark.keep));
        let mut earlier = None;
        let replace = |stored: Option<&str>| {
            if let (None, Some(found)) = (stored, found) {
                // The store has lost the earlier mark, so restore it. The lost mark may have been
                // newer than the one that this call has seen, so `settle` starts again.
                self.slot.engine.seen_marks.lock().remove(&found.text);
                self.report(
                    "left",
                    "the store has lost the key's mark, so it is written again",
                );
                return Some(earlier.insert(found).text.clone());
            }
            let other = stored.filter(|text| !self.mark.is(text) && Some(*text) != settled);
            earlier = other.and_then(|text| StoredMark::parse(text.to_owned()));
            earlier.is_none().then(|| self.mark.text(true))
        };
        self.slot.swap(self.slot.timeout(), keep, replace).await?;
        Ok(earlier.map(|earlier| self.note_earlier(earlier)))
    }

    /// Remembers an earlier attempt's mark, which means that this attempt has written none.
    fn note_earlier(&self, earlier: StoredMark) -> StoredMark {
        self.enter(Phase::Unmarked);
        self.found.lock().insert(earlier).clone()
    }

    /// Sets the phase, and returns the previous one.
    pub(super) fn enter(&self, phase: Phase) -> Phase {
        std::mem::replace(&mut *self.phase.lock(), phase)
    }

    fn phase(&self) -> Phase {
        *self.phase.lock()
    }

    /// Reports an event about a key in doubt.
    pub(super) fn report(&self, outcome: &'static str, text: &str) {
        // The caller may be unwinding, and a second panic would abort the process.
        let _ = events::contained(|| self.lease.reporter().doubt(outcome, text));
    }

    /// Closes the mark. Clears it if the attempt had no effect or its result is saved. Otherwise
    /// records the end, from which `settle` counts.
    async fn write_end(&self) -> Result<(), StoreError> {
        let request = self.lease.request();
        let timeout = self.slot.timeout();
        let had_no_effect = self.phase() == Phase::NoEffect;
        let key = request.lock(request.keys.given_first(), "", timeout);
        let is_saved = !had_no_effect && self.slot.engine.store.result(key).await?.is_some();
        let end = |stored: Option<&str>| {
            // This write may be late. It must not touch the mark of a successor.
            let is_ours = stored.is_none_or(|text| self.mark.is(text));
            let is_recovered =
                is_saved && stored == self.found.lock().as_ref().map(|found| &*found.text);
            if is_recovered || is_ours && (had_no_effect || is_saved) {
                Some(CLEARED.to_owned())
            } else {
                is_ours.then(|| self.mark.text(false))
            }
        };
        self.slot.swap(timeout, self.mark.keep, end).await?;
        self.enter(Phase::Closed);
        Ok(())
    }

    /// Tries to close the mark, with backoff. Returns `false` if `until` has passed and a later try
    /// may succeed.
    async fn close_until(&self, until: Time) -> bool {
        let engine = &self.slot.engine;
        let mut pause = Duration::from_millis(10);
        loop {
            let Err(error) = self.write_end().await else {
                return true;
            };
            if !error.is_transient() {
                self.report(
                    "left",
                    "the end of the attempt couldn't be saved in its mark, \
                     so the key may stay in doubt",
                );
                return true;
            }
            // The first pause also works during a shutdown. The second one waits out an outage.
            let _ = engine.until(Time::after(pause), pending::<()>()).await;
            let _ = engine.pause_after(&error, &self.slot.request, until).await;
            pause = MAX_PAUSE.min(2 * pause);
            if Time::now() >= until {
                return false;
            }
        }
    }
}

impl Mark for MarkedAttempt {
    fn refresh(&self, timeout: Duration) -> Reply<'_, Renewed> {
        Box::pin(async move {
            if !matches!(self.phase(), Phase::NoEffect | Phase::Running) {
                return Ok(Renewed::Extended);
            }
            let mut is_replaced = false;
            // The phase is read again under the lock of the mark's key, so this never overwrites
            // the end of the attempt.
            let rewrite = |stored: Option<&str>| {
                let phase = self.phase();
                let is_ours = stored.map_or(phase == Phase::Running, |text| self.mark.is(text));
                is_replaced = phase == Phase::Running && !is_ours;
                (is_ours && matches!(phase, Phase::NoEffect | Phase::Running))
                    .then(|| self.mark.text(true))
            };
            self.slot.swap(timeout, self.mark.keep, rewrite).await?;
            Ok(if is_replaced {
                Renewed::Lost
            } else {
                Renewed::Extended
            })
        })
    }

    fn outlive_lease(self: Arc<Self>) {
        let Ok(runtime) = self.slot.engine.watchdog.ensure_running().cloned() else {
            return;
        };
        task::spawn_on(&runtime, async move {
            // Most bodies are cancelled within this pause, and then nothing is sent.
            let mut pause = Duration::from_millis(10);
            loop {
                tokio::time::sleep(pause).await;
                if self.phase() != Phase::Running
                    || matches!(self.refresh(self.slot.timeout()).await, Ok(Renewed::Lost))
                {
                    return;
                }
                pause = self
                    .lease
                    .root_of(self.lease.request().keys.given_first())
                    .settings()
                    .ttl
                    / 3;
            }
        });
    }

    fn is_refused(&self) -> bool {
        self.refusal.lock().is_some()
    }

    fn take_refusal(&self) -> Option<LockError> {
        self.refusal.lock().take()
    }

    fn body_ended(&self, has_result: bool) {
        // With equal durations, the mark expires first, because it was written before the result.
        let expires_first = Some(self.mark.keep) == self.lease.settings().idempotent;
        match (self.phase(), has_result) {
            (Phase::Running, true) => {
                self.enter(if expires_first {
                    Phase::Closed
                } else {
                    Phase::Ended
                });
            }
            (Phase::Running, false) => {
                self.enter(Phase::Ended);
                self.report(
                    "left",
                    "the function has ended without a result, \
                     so the key is in doubt unless it is decided already",
                );
            }
            (Phase::Unmarked, true) => {
                self.enter(Phase::Ended);
                self.report(
                    "recovered",
                    "the key was in doubt, and `recover` has found the result",
                );
            }
            (Phase::Unmarked, false) if !self.is_refused() => {
                self.report("failed", "`recover` has failed, so the key stays in doubt");
            }
            _ => {}
        }
    }

    fn is_open(&self) -> bool {
        !matches!(self.phase(), Phase::Unmarked | Phase::Closed)
    }

    fn close(&self) -> Reply<'_, ()> {
        Box::pin(self.write_end())
    }

    fn close_in_background(self: Arc<Self>, guard: Box<dyn Send>) {
        let watchdog = &self.slot.engine.watchdog;
        let Ok(runtime) = watchdog.ensure_running().cloned() else {
            return;
        };
        // An outer call must not release the key before the mark is closed, either. The tuple's
        // fields are dropped in order.
        let outer: Vec<_> = self
            .lease
            .roots()
            .into_iter()
            .filter_map(Lease::retain)
            .collect();
        let locks = (guard, outer, watchdog.expect_release());
        task::spawn_on(&runtime, async move {
            let start = Time::now();
            let is_over = self
                .close_until(start.saturating_add(self.lease.remaining()))
                .await;
            drop(locks);
            // A mark that stays "running" only delays a recovery. But a mark that should be cleared
            // puts the key in doubt for no reason, so keep trying without the lock.
            if !is_over && self.phase() == Phase::NoEffect {
                self.close_until(start.saturating_add(self.mark.keep)).await;
            }
        });
    }
}
