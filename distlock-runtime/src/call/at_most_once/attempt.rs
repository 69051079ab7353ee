//! One attempt of an at-most-once call: its phases, and the writes of its mark while it runs.
//!
//! ```text
//! Unmarked ◀─▶ NoEffect ◀─▶ Running ──▶ Ended ───────────┐
//!     │                        │          ▲              ▼
//!     └────────────────────────┴─────▶ Saving ──▶ Saved ──▶ Closed
//! ```
//!
//! 1. The attempt enters `NoEffect` *before* it sends its mark, because a write without a reply may
//!    still arrive. It goes back to `Unmarked` if it finds an earlier attempt's mark.
//! 2. The gate enters `Running` before the body starts. A definite error leads back to `NoEffect`.
//! 3. A result of the body or of `recover` leads to `Saving`, and its save to `Saved`. Any other
//!    end of the body leads to `Ended`, as does a result that can't be saved.
//! 4. `closing.rs` makes the last write for `NoEffect`, `Ended` and `Saved`, and enters `Closed`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use super::first_write::{FirstWrite, first_horizon};
use super::format::{OwnMark, StoredMark, Write, mark_key};
use super::slot::{MAX_SWAPS, MarkSlot};
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::call::engine::Engine;
use crate::call::{Purpose, Swap};
use crate::lease::{Lease, deadline};
use crate::request::Mark;
use crate::store::{MarkChange, StoreError, key_is_busy};
use crate::types::options::Options;
use crate::{LostReason, events};

/// The state of an at-most-once call from its grant until its mark is closed.
#[derive(Debug)]
pub(crate) struct MarkedAttempt {
    pub(super) lease: Lease,
    pub(super) slot: MarkSlot,
    pub(super) mark: OwnMark,
    pub(super) state: Mutex<State>,
    /// Notified when the attempt enters [`AttemptPhase::Closed`].
    pub(super) closed: Notify,
}

/// The part of an attempt that changes.
#[derive(Debug, Default)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "each changes independently of the phase"
)]
pub(super) struct State {
    pub(super) phase: AttemptPhase,
    /// The last text of this attempt's mark that the store has confirmed.
    pub(super) stored: Option<String>,
    /// The last horizon that the store has confirmed.
    horizon: Option<Horizon>,
    /// Whether a task is moving the horizon.
    is_rewriting: bool,
    /// Whether a first write has had no reply, and may still arrive.
    pub(super) has_unanswered_write: bool,
    /// The mark of an earlier attempt, if this call has found one.
    pub(super) earlier: Option<StoredMark>,
    /// Whether the call is inside `recover`, so that its output comes from there.
    pub(super) is_recovering: bool,
    /// Whether the call's future has returned.
    pub(super) has_returned: bool,
    /// The text of the error that the body has returned.
    pub(super) error: Option<String>,
    /// A time until which the store keeps the call's result, once it has saved it.
    pub(super) result_end: Option<Time>,
    /// The deletion that the release may have made.
    pub(super) deletion: Option<Arc<MarkChange>>,
}

/// The progress of an attempt, which decides what happens to its mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum AttemptPhase {
    /// The store has no mark of this attempt, and won't get one.
    #[default]
    Unmarked,
    /// The store may have the mark. The body hasn't started, or has returned a definite error.
    NoEffect,
    /// The store has confirmed the mark, and the body may be running.
    Running,
    /// The body has ended without a saved result, and may have had an effect.
    Ended,
    /// The call has a result, which the store doesn't have yet.
    Saving,
    /// The store has the result, so the mark is needless.
    Saved,
    /// The mark needs no further write.
    Closed,
}

/// The promise of one write of a running mark.
#[derive(Clone, Copy, Debug)]
struct Horizon {
    /// A time before the write was sent.
    from: Time,
    length: Duration,
}

impl MarkedAttempt {
    /// Creates the attempt of an at-most-once call, and ties it to the lease. Returns `None` for
    /// any other call. `first` is the mark that the acquisition may have created.
    pub(crate) fn begin(
        engine: &Arc<Engine>,
        lease: &Lease,
        first: Option<Box<FirstWrite>>,
    ) -> Option<Arc<MarkedAttempt>> {
        let request = lease.request();
        if !request.settings.at_most_once {
            return None;
        }
        let key = request.result_key()?;

        let root = lease.root_of(key);
        let (mark, state) = if let Some(first) = first.filter(|first| first.change.is_sent()) {
            let state = State::after(&first, request.context.attempts());
            (first.mark, state)
        } else {
            let locks = root.acquisition().locks(Duration::ZERO);
            let lock = locks.iter().find(|lock| lock.key == key.as_str());
            debug_assert!(lock.is_some(), "the root of a key has its lock");
            let token = lock.map_or("", |lock| lock.token);
            (
                OwnMark::new(request, token, root.settings().ttl),
                State::default(),
            )
        };

        let attempt = Arc::new(MarkedAttempt {
            lease: lease.clone(),
            slot: MarkSlot::of(engine.clone(), request.clone()),
            mark,
            state: Mutex::new(state),
            closed: Notify::new(),
        });

        root.add_mark(Arc::downgrade(&attempt) as Weak<dyn Mark>);
        Some(attempt)
    }

    /// Returns the lease that holds the mark's key, which in a nested call is an outer one.
    pub(super) fn root(&self) -> &Lease {
        self.lease.root_of(self.lease.request().keys.given_first())
    }

    pub(super) fn phase(&self) -> AttemptPhase {
        self.state.lock().phase
    }

    /// Returns whether the store has confirmed this attempt's mark.
    pub(super) fn is_marked(&self) -> bool {
        self.state.lock().horizon.is_some()
    }

    /// Writes the mark of this attempt, and returns `None`. If an earlier attempt has left a mark,
    /// returns that instead, unless it is checked and this call has no `recover` to ask.
    ///
    /// `replaceable` is the text of an earlier mark that may be replaced, because `recover` has
    /// found nothing after `settle`.
    pub(super) async fn write_mark(
        &self,
        replaceable: Option<&str>,
    ) -> Result<Option<StoredMark>, StoreError> {
        let has_recover = self.lease.settings().settle.is_some();
        let earlier = self.state.lock().earlier.clone();
        let mut stored = match replaceable {
            Some(text) => Some(text.to_owned()),
            None if earlier.is_some() => self.slot.read().await?,
            // Most keys have no mark, so a guess saves a read. The swap corrects a wrong guess.
            None => None,
        };

        for _ in 0..MAX_SWAPS {
            // A mark that has vanished proves nothing about its attempt, so the doubt has to stay.
            if let (None, Some(earlier)) = (&stored, &earlier) {
                let restored = self.restore(earlier).await?;
                return Ok(Some(self.note_earlier(restored)));
            }

            // A mark of this attempt is no doubt: it comes from a write whose reply was lost.
            let other = stored
                .clone()
                .filter(|text| !self.mark.is(text) && Some(text.as_str()) != replaceable);
            if let Some(other) = other.and_then(StoredMark::parse)
                && (has_recover || !other.is_checked)
            {
                return Ok(Some(self.note_earlier(other)));
            }

            match self.write_first(stored.as_deref()).await? {
                Swap::Done => return Ok(None),
                Swap::Found(found) => stored = found,
            }
        }

        Err(key_is_busy())
    }

    /// Replaces the text `old` by this attempt's mark.
    async fn write_first(&self, old: Option<&str>) -> Result<Swap, StoreError> {
        let key = self.slot.key();
        let horizon = Horizon {
            from: Time::now(),
            length: first_horizon(
                &self.slot.engine,
                key,
                &mark_key(key),
                self.root().settings().ttl,
            ),
        };
        let write = self.mark.running(horizon.length);

        // The phase changes first, because the write may arrive even if this future is dropped.
        self.state.lock().phase = AttemptPhase::NoEffect;
        let swap = self.slot.swap(old, &write, Purpose::Start).await;

        let mut state = self.state.lock();
        match &swap {
            Ok(Swap::Done) => {
                state.stored = Some(write.text);
                state.horizon = Some(horizon);
            }
            Ok(Swap::Found(_)) => {}
            Err(error) => state.has_unanswered_write |= error.is_unanswered(),
        }
        swap
    }

    /// Writes an earlier attempt's mark again, after the store has lost it. Returns that mark, or
    /// the one that another request has written meanwhile.
    async fn restore(&self, earlier: &StoredMark) -> Result<StoredMark, StoreError> {
        // The lost mark may have been newer than the one that this call has seen, so `settle`
        // starts again.
        self.slot.engine.seen_marks.lock().remove(&earlier.text);
        self.report(
            "left",
            "the store has lost the key's mark, so it is written again",
        );

        // If a mark is kept for longer than its text says, it only seems younger. That is safe.
        let write = Write {
            text: earlier.text.clone(),
            keep: earlier.keep.max(self.mark.keep).min(Options::MAX_KEEP),
        };
        let newer = match self.slot.swap(None, &write, Purpose::Start).await? {
            Swap::Done => None,
            Swap::Found(found) => found.and_then(StoredMark::parse),
        };

        Ok(newer.unwrap_or_else(|| earlier.clone()))
    }

    /// Remembers an earlier attempt's mark, which means that this attempt has written none.
    pub(super) fn note_earlier(&self, earlier: StoredMark) -> StoredMark {
        let mut state = self.state.lock();
        debug_assert!(state.horizon.is_none(), "a key has one mark");
        state.phase = AttemptPhase::Unmarked;
        state.earlier.insert(earlier).clone()
    }

    /// Writes the mark again with a new horizon. Returns `false` if it needs no further writes: the
    /// body has ended, or the mark is another attempt's.
    async fn rewrite(&self, slot: &MarkSlot, length: Duration) -> Result<bool, StoreError> {
        let from = Time::now();
        let stored = self.state.lock().stored.clone();

        // The phase is read before each compare-and-swap, so this never overwrites the end.
        let next = || {
            self.state
                .lock()
                .may_run()
                .then(|| self.mark.running(length))
        };
        let Some(text) = slot.replace_own(&self.mark, stored, next).await? else {
            return Ok(false);
        };

        let mut state = self.state.lock();
        if state.may_run() {
            state.stored = Some(text);
            state.horizon = Some(Horizon { from, length });
        }
        Ok(true)
    }

    /// Implements [`Mark::check_horizon`]. The horizon is moved once a third of it has passed.
    pub(super) fn keep_horizon_ahead(self: Arc<Self>, now: Time, ttl: Duration) -> Option<Time> {
        let mut state = self.state.lock();
        let horizon = match state.horizon {
            Some(horizon) if state.may_run() => horizon,
            // The mark may still be written, so the next renewal has to look again.
            _ => return Some(now),
        };

        let next_move = horizon.from.saturating_add(horizon.length / 3);
        if now >= next_move && !state.is_rewriting {
            state.is_rewriting = true;
            drop(state);
            self.clone()
                .spawn(|attempt| async move { attempt.move_horizon(horizon).await });
        }

        let last_renewal = deadline(horizon.from, horizon.length).saturating_sub(ttl);
        // After `postgres::save`, the work is done, and the open transaction may lock the mark.
        let may_renew = now <= last_renewal || self.lease.is_saved_in_transaction();
        // While the lease is held, a horizon is only ever extended. So no check is needed before
        // this time, whatever happens to the mark meanwhile.
        may_renew.then(|| next_move.min(last_renewal))
    }

    /// Shows successors that the body runs on without its lock.
    pub(super) async fn rewrite_while_running(&self) {
        let lease = self.root().settings().ttl;
        // Most bodies are cancelled within this pause, and then nothing is sent.
        tokio::time::sleep(Duration::from_millis(10)).await;

        // These writes keep the call's timeout, because a lost one has to be repeated within a lease.
        while self.phase() == AttemptPhase::Running
            && !matches!(self.rewrite(&self.slot, lease).await, Ok(false))
        {
            tokio::time::sleep(lease / 3).await;
        }
    }

    /// Doubles the horizon, and tries until the `last` one has passed.
    async fn move_horizon(&self, last: Horizon) {
        let length = (2 * last.length).min(Options::MAX_TTL).max(last.length);
        let until = last.from.saturating_add(last.length);

        let slot = self.slot.in_background();
        let moved = slot
            .retry_until(until, || self.rewrite(&slot, length))
            .await;
        match moved {
            // The function's transaction has deleted the mark, or keeps it locked.
            _ if self.lease.is_saved_in_transaction() => {}
            // Only a holder of the lock replaces a mark.
            Ok(false) if self.phase() == AttemptPhase::Running => {
                self.root().lose(LostReason::Gone, 0);
            }
            Ok(_) => {}
            Err(error) => self.lease.reporter().failed(&error),
        }

        self.state.lock().is_rewriting = false;
    }

    /// Spawns a task for this attempt on the watchdog's runtime.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(Arc<Self>) -> F,
    ) {
        // Without a watchdog, no lock was ever acquired.
        if let Ok(runtime) = self.slot.engine.watchdog.ensure_running().cloned() {
            task::spawn_on(&runtime, work(self));
        }
    }

    /// Reports an event about a key in doubt.
    pub(super) fn report(&self, outcome: &'static str, text: &str) {
        // The caller may be unwinding, and a second panic would abort the process.
        let _ = events::contained(|| self.lease.reporter().doubt(outcome, text));
    }
}

impl State {
    /// Returns the state after an acquisition that has carried a first write, and has taken this
    /// many attempts.
    fn after(first: &FirstWrite, attempts: u32) -> State {
        // If a later request has got the lock, another holder may have changed the mark since.
        let is_confirmed = first.change.is_confirmed() && attempts == 1;

        let horizon = Horizon {
            from: first.sent,
            length: first.horizon,
        };
        State {
            phase: AttemptPhase::NoEffect,
            stored: is_confirmed.then(|| first.change.text.clone()),
            horizon: is_confirmed.then_some(horizon),
            ..State::default()
        }
    }

    /// Returns the text that the key's mark had when this attempt last wrote or read it.
    pub(super) fn known_text(&self) -> Option<String> {
        let earlier = self.earlier.as_ref().map(|earlier| &earlier.text);
        self.stored.as_ref().or(earlier).cloned()
    }

    /// Returns whether the earlier attempt's mark is one that `LockManager::recover` has checked.
    pub(super) fn has_found_checked_mark(&self) -> bool {
        self.earlier.as_ref().is_some_and(|mark| mark.is_checked)
    }

    /// Returns whether the body is running, or may still start.
    fn may_run(&self) -> bool {
        self.phase == AttemptPhase::Running
            || self.phase == AttemptPhase::NoEffect && !self.has_returned
    }
}
