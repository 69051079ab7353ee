//! The state machine of an at-most-once attempt, which decides when the function may start and what
//! happens to its mark.
//!
//! This file never reads a clock, sends a request or logs anything.
//!
//! Most attempts follow the top line:
//!
//! ```text
//! Unmarked ─▶ Marking ─▶ Marked ─▶ Running ─┬─▶ Saving ───▶ Saved ────┬─▶ Closed
//!   ▲  │                                    │                         │
//!   │  ▼                                    ├─▶ Returned ─▶ Ended ────┤
//! Recovering                                └─▶ NoEffect ─▶ Clearing ─┘
//! ```
//!
//! The following list contains every transition, and a test checks it against the code. If an event
//! occurs in a phase that isn't listed for it, the phase doesn't change.
//!
//! ```text
//! recovery_started    Unmarked                                              ─▶ Recovering
//! found_nothing       Recovering                                            ─▶ Unmarked
//! found_other_result  Recovering                                            ─▶ Unmarked
//! begin_write         Unmarked                                              ─▶ Marking
//! begin_write         Marking                                               ─▶ Unmarked
//! found_earlier       Marking                                               ─▶ Unmarked
//! mark_confirmed      Marking                                               ─▶ Marked
//! start_body          Marked                                                ─▶ Running
//! had_no_effect       Running                                               ─▶ NoEffect
//! returned_no_result  Recovering                                            ─▶ Unmarked
//! returned_no_result  Marking Marked NoEffect                               ─▶ Clearing
//! returned_no_result  Running                                               ─▶ Returned
//! returned_result     Unmarked Recovering Marking Marked Running NoEffect   ─▶ Saving
//! work_ended          Marking Marked NoEffect                               ─▶ Clearing
//! work_ended          Running Returned                                      ─▶ Ended
//! save_ended          Saving                                                ─▶ Saved Closed Ended
//! last_write_done     Clearing Ended Saved                                  ─▶ Closed
//! ```
//!
//! Dropping a call causes `work_ended` only in the phases for which `blocks_release` is true. In
//! `Unmarked` and `Recovering`, the attempt has no mark to close, and from `Saving` on, the save is
//! responsible for the mark. In `Clearing`, `Ended` and `Saved`, the mark needs one [`LastWrite`],
//! which the watchdog performs if the call is gone.
//!
//! A `State` is only created once the lock has been acquired. If the acquisition carried the mark,
//! the new state starts in `Marking` or `Marked`. If that acquisition is abandoned instead,
//! `FirstWrite::undo` clears the mark. Apart from the acquisition itself, this is the only write
//! that happens before a `State` exists.
//!
//! A `definite` error is the application's promise that the whole attempt had no effect. This
//! includes work that has retained the lease (`Lease::spawn_blocking`) and may still be running:
//! the mark is cleared regardless of what that work does.
//!
//! # Invariants
//!
//! The tests check these for every possible sequence of events:
//!
//! 1. The function starts at most once, and only after the store has confirmed the mark.
//! 2. A mark is never cleared after the function may have had an effect. From `Running`, the only
//!    way to reach `Clearing` is through `had_no_effect`.
//! 3. A mark is deleted only if its key has a result.
//! 4. While the function may be running, the mark has a horizon to extend, and no last write is
//!    due.
//! 5. Once the work and the save have ended, any mark that may be in the store gets its last write.
//! 6. Another attempt's mark is overwritten only if a lookup that began after `settle` found nothing
//!    for that very version of the mark. The lookup is the call's own `recover`, or, for a call
//!    without one, the `LockManager::recover` that checked the mark. The function therefore runs
//!    again only after such a lookup, or after the earlier attempt or an operator cleared the mark.
//! 7. If a write that expects a tombstone may still reach the store, the attempt leaves a different
//!    tombstone behind, so that the write fails. It never overwrites another attempt's mark to do so.
//!
//! An attempt's first write takes a [`Replaceable`], which only this file can create. The types
//! don't enforce the rest of rule 6: callers must pass the correct `settle` and `is_own`,
//! and must not bypass the proof by calling `MarkSlot::swap` directly.

#[cfg(test)]
mod tests;

use std::mem;
use std::time::Duration;

use super::format::{StoredMark, Tombstone};
use super::slot::DatedMark;
use crate::base::clock::Time;
use crate::store::is_cleared_mark;

/// The state of one attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    phase: Phase,
    /// The most recent value of this attempt's mark that the store has confirmed.
    own_text: Option<String>,
    /// The mark of an earlier attempt, if this call has found one.
    earlier: Option<StoredMark>,
    /// Set if `recover` has proved that the attempt in `earlier` had no effect.
    proof: Option<Replaceable>,
    /// Set if a request to create this attempt's mark received no reply. Such a request could still
    /// reach the store.
    has_unanswered_write: bool,
    /// Set if a request to create this attempt's mark was meant to replace a tombstone.
    has_expected_tombstone: bool,
}

#[derive(Clone, Debug, Default)]
enum Phase {
    /// The store has no mark for this attempt.
    #[default]
    Unmarked,
    /// The application's `recover` is looking for the effect of an earlier attempt.
    Recovering(Lookup),
    /// The mark has been sent, but the store hasn't confirmed it.
    Marking,
    /// The store has confirmed the mark, and the function hasn't started.
    Marked(Horizon),
    /// The function has started. `error` is the text of its error, once it has returned one.
    Running {
        horizon: Horizon,
        error: Option<String>,
    },
    /// The function is known to have had no effect, but the call hasn't returned yet.
    NoEffect(Horizon),
    /// The call has returned without a result. Work that retains its lease may still be running.
    Returned {
        horizon: Horizon,
        error: Option<String>,
    },
    /// The call has a result, which the store hasn't confirmed yet. `result_end` is `None` if the
    /// application's transaction saves the result.
    Saving {
        result_end: Option<Time>,
        error: Option<String>,
    },
    /// The attempt is over and had no effect, so its mark has to be cleared.
    Clearing,
    /// The attempt is over and may have had an effect, but no result is known to be saved.
    Ended { error: Option<String> },
    /// The store holds the result until `result_end`, so the mark has to be deleted.
    Saved { result_end: Option<Time> },
    /// The mark needs no more writes.
    Closed,
}

/// The time limit that a confirmed mark records: the attempt will be over within `length`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Horizon {
    /// A timestamp taken before the mark was sent to the store. `length` is measured from this
    /// time.
    pub(super) from: Time,
    pub(super) length: Duration,
}

/// A search for the effect of an earlier attempt.
#[derive(Clone, Debug)]
pub(super) struct Lookup {
    mark_text: String,
    settle_left: Duration,
}

impl Lookup {
    /// Records how much of `settle` is left. Call this before the lookup starts.
    pub(super) fn begin(earlier: &DatedMark, settle: Duration) -> Lookup {
        // A mark is only checked after `settle` has passed.
        let settle_left = if earlier.mark.is_checked {
            Duration::ZERO
        } else {
            earlier.until_over_for(settle)
        };
        Lookup {
            mark_text: earlier.mark.text.clone(),
            settle_left,
        }
    }

    pub(super) fn settle_left(&self) -> Duration {
        self.settle_left
    }

    /// Returns proof that the mark may be replaced, given that the lookup found nothing. Returns
    /// `None` if it began before `settle` had passed, when the effect might not have been visible.
    pub(super) fn found_nothing(&self) -> Option<Replaceable> {
        let is_conclusive = self.settle_left.is_zero();
        is_conclusive.then(|| Replaceable(Some(self.mark_text.clone())))
    }
}

/// Proof that a stored value doesn't put the key in doubt, so a compare-and-swap may replace it.
#[derive(Clone, Debug)]
pub(super) struct Replaceable(Option<String>);

impl Replaceable {
    pub(super) fn text(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

/// The write that an attempt may send next, given the value that it expects under the mark's key.
pub(super) enum NextWrite {
    OwnMark(Replaceable),
    /// The store has lost this earlier mark. Its attempt may still have had an effect, so the mark
    /// has to be written again.
    Restore(StoredMark),
    /// An earlier attempt's mark keeps the key in doubt, so this attempt must not overwrite it.
    Blocked(StoredMark),
}

/// Permission for the function to start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Start {
    First,
    /// An earlier attempt left a mark, but `recover` found no effect.
    Rerun,
}

/// The outcome of saving the call's result.
#[derive(Clone, Copy, Debug)]
pub(super) enum SaveEnd {
    /// The store has saved the result and deleted the mark.
    SavedAndUnmarked,
    Saved,
    /// The save was abandoned, or was part of a transaction that may have been rolled back.
    Unknown,
}

/// An event that the attempt has to log. `was_checked` means that `LockManager::recover` had
/// already looked for the earlier attempt's effect and found nothing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Report {
    Recovered { was_checked: bool },
    RecoveryFailed { was_checked: bool },
    LeftInDoubt,
}

/// The write that closes the mark. `own_text` is the value that we expect to find in the store.
#[derive(Debug)]
pub(super) enum LastWrite {
    /// Replace this attempt's mark with a tombstone, so that the next call runs the function. If
    /// the key has another attempt's mark, leave it untouched (see `Tombstone::replaces`).
    Clear {
        own_text: Option<String>,
        tombstone: Tombstone,
    },
    /// Record in this attempt's mark that the attempt has ended. If the key turns out to have a
    /// result, delete the mark instead.
    End {
        own_text: Option<String>,
        error: Option<String>,
        if_saved: Deletion,
    },
    Delete(Deletion),
}

/// The information needed to delete the mark of a key that has a result.
#[derive(Debug)]
pub(super) struct Deletion {
    /// The contents of the key's mark when this attempt last wrote or read it.
    pub(super) known_text: Option<String>,
    pub(super) earlier: Option<StoredMark>,
    /// The tombstone to leave behind, if a delayed write could otherwise recreate the mark.
    pub(super) tombstone: Option<Tombstone>,
    /// The earliest time at which the result can expire, if known.
    pub(super) result_end: Option<Time>,
}

/// # Events before the function
impl State {
    /// Returns the initial state for a mark that was sent with the acquisition. No proof is needed,
    /// because an acquisition never overwrites an existing mark.
    pub(super) fn marking() -> State {
        State {
            phase: Phase::Marking,
            ..State::default()
        }
    }

    /// Records that the call is about to run `recover`.
    pub(super) fn recovery_started(&mut self, lookup: Lookup) {
        if let Phase::Unmarked = self.phase {
            self.phase = Phase::Recovering(lookup);
            self.proof = None;
        }
    }

    /// Records that `recover` has found nothing. Returns whether that answer is conclusive.
    pub(super) fn found_nothing(&mut self) -> bool {
        if let Phase::Recovering(lookup) = &self.phase {
            self.proof = lookup.found_nothing();
            self.phase = Phase::Unmarked;
        }
        self.proof.is_some()
    }

    /// Records that `recover` has found the result of a different request.
    pub(super) fn found_other_result(&mut self) {
        if let Phase::Recovering(_) = self.phase {
            self.phase = Phase::Unmarked;
        }
    }

    /// Decides whether this attempt's mark may replace `stored`, and if so, records the write. It
    /// is recorded before it is sent, because it may reach the store even if the call is dropped.
    ///
    /// `is_own` means that `stored` is this attempt's mark, from a write whose reply was lost.
    pub(super) fn begin_write(
        &mut self,
        stored: Option<String>,
        is_own: bool,
        has_recover: bool,
    ) -> NextWrite {
        if let (None, Some(earlier)) = (&stored, &self.earlier) {
            // The lost mark may have been a later version than the one that `recover` ruled out.
            self.proof = None;
            return NextWrite::Restore(earlier.clone());
        }

        if !is_own && let Some(other) = self.blocking_mark(stored.as_deref(), has_recover) {
            self.found_earlier(other.clone());
            return NextWrite::Blocked(other);
        }

        if let Phase::Unmarked = self.phase {
            self.phase = Phase::Marking;
        }
        self.has_expected_tombstone |= stored.as_deref().is_some_and(is_cleared_mark);
        NextWrite::OwnMark(Replaceable(stored))
    }

    /// Records that a request to create this attempt's mark received no reply.
    pub(super) fn mark_unanswered(&mut self) {
        self.has_unanswered_write = true;
    }

    /// Records that the store contains an earlier attempt's mark. A key has only one mark, so this
    /// also means that this attempt's own mark isn't stored.
    pub(super) fn found_earlier(&mut self, earlier: StoredMark) {
        if let Phase::Unmarked | Phase::Marking = self.phase {
            self.phase = Phase::Unmarked;
            self.earlier = Some(earlier);
            self.proof = None;
        }
    }

    /// Records that the store has confirmed the first write.
    pub(super) fn mark_confirmed(&mut self, text: String, horizon: Horizon) {
        if let Phase::Marking = self.phase {
            self.phase = Phase::Marked(horizon);
            self.own_text = Some(text);
        }
    }

    /// Starts the function. Returns `None` if the function must not start.
    #[must_use]
    pub(super) fn start_body(&mut self) -> Option<Start> {
        let Phase::Marked(horizon) = self.phase else {
            return None;
        };
        self.phase = Phase::Running {
            horizon,
            error: None,
        };

        Some(match self.earlier {
            Some(_) => Start::Rerun,
            None => Start::First,
        })
    }
}

/// # Events while the function runs
impl State {
    /// Records that the store confirmed a new horizon. A reply that arrives after the attempt is
    /// over is ignored.
    pub(super) fn horizon_moved(&mut self, text: String, moved: Horizon) {
        if let Phase::Marked(horizon)
        | Phase::Running { horizon, .. }
        | Phase::NoEffect(horizon)
        | Phase::Returned { horizon, .. } = &mut self.phase
        {
            *horizon = moved;
            self.own_text = Some(text);
        }
    }

    /// Records that the function has returned a `definite` error, or that the call was rejected
    /// between `start_body` and the function's first poll.
    pub(super) fn had_no_effect(&mut self) {
        if let Phase::Running { horizon, .. } = self.phase {
            self.phase = Phase::NoEffect(horizon);
        }
    }

    /// Records the message of the function's error, for an error that isn't `definite`.
    pub(super) fn failed(&mut self, text: Option<String>) {
        if let Phase::Running { error, .. } = &mut self.phase {
            *error = text;
        }
    }
}

/// # Events after the function
impl State {
    /// Records that the call has a result. The result may come from the function, from `recover`,
    /// or from the `recover` of another attribute on the same function.
    #[must_use]
    pub(super) fn returned_result(&mut self, result_end: Option<Time>) -> Option<Report> {
        let was_checked = self.was_checked();
        let (error, report) = match &mut self.phase {
            // Keep the error, because the mark has to record it if a transaction rolls back.
            Phase::Running { error, .. } => (error.take(), None),
            Phase::Recovering(_) => (None, Some(Report::Recovered { was_checked })),
            Phase::Unmarked | Phase::Marking | Phase::Marked(_) | Phase::NoEffect(_) => {
                (None, None)
            }
            _ => return None,
        };

        self.phase = Phase::Saving { result_end, error };
        report
    }

    /// Records that the call has returned without a result.
    #[must_use]
    pub(super) fn returned_no_result(&mut self) -> Option<Report> {
        let was_checked = self.was_checked();
        let (phase, report) = match mem::take(&mut self.phase) {
            Phase::Recovering(_) => (
                Phase::Unmarked,
                Some(Report::RecoveryFailed { was_checked }),
            ),
            Phase::Marking | Phase::Marked(_) | Phase::NoEffect(_) => (Phase::Clearing, None),
            Phase::Running { horizon, error } => (Phase::Returned { horizon, error }, None),
            other => (other, None),
        };

        self.phase = phase;
        report
    }

    /// Records that neither the function nor any work that has retained its lease is still running.
    /// `interruption` is the error to record if the call never returned.
    #[must_use]
    pub(super) fn work_ended(&mut self, interruption: String) -> Option<Report> {
        let in_doubt = |error| (Phase::Ended { error }, Some(Report::LeftInDoubt));
        let (phase, report) = match mem::take(&mut self.phase) {
            Phase::Marking | Phase::Marked(_) | Phase::NoEffect(_) => (Phase::Clearing, None),
            Phase::Running { .. } => in_doubt(Some(interruption)),
            Phase::Returned { error, .. } => in_doubt(error),
            other => (other, None),
        };

        self.phase = phase;
        report
    }

    /// Records the outcome of the save, and returns whether the caller has to make the last write.
    /// Both the call and the watchdog may report an outcome, in which case the second is ignored.
    #[must_use]
    pub(super) fn save_ended(&mut self, end: SaveEnd) -> bool {
        let Phase::Saving { result_end, error } = &mut self.phase else {
            return false;
        };

        self.phase = match end {
            SaveEnd::SavedAndUnmarked => Phase::Closed,
            SaveEnd::Saved => Phase::Saved {
                result_end: *result_end,
            },
            SaveEnd::Unknown => Phase::Ended {
                error: error.take(),
            },
        };
        !matches!(self.phase, Phase::Closed)
    }

    /// Returns the write that closes the mark, if one is due.
    ///
    /// Once a write is due, only `last_write_done` can change the phase, so the write stays valid
    /// while it is in flight.
    pub(super) fn last_write(&self) -> Option<LastWrite> {
        let own_text = self.own_text.clone();
        match &self.phase {
            Phase::Clearing => Some(LastWrite::Clear {
                own_text,
                tombstone: self.tombstone(),
            }),
            Phase::Ended { error } => Some(LastWrite::End {
                own_text,
                error: error.clone(),
                if_saved: self.deletion(None),
            }),
            Phase::Saved { result_end } => Some(LastWrite::Delete(self.deletion(*result_end))),
            _ => None,
        }
    }

    /// Records that the store has answered the last write.
    pub(super) fn last_write_done(&mut self) {
        if let Phase::Clearing | Phase::Ended { .. } | Phase::Saved { .. } = self.phase {
            self.phase = Phase::Closed;
        }
    }

    fn deletion(&self, result_end: Option<Time>) -> Deletion {
        Deletion {
            known_text: self.known_text().cloned(),
            earlier: self.earlier.clone(),
            tombstone: self.has_unanswered_write.then(|| self.tombstone()),
            result_end,
        }
    }

    /// Returns the tombstone that blocks every write of this attempt that may still arrive.
    fn tombstone(&self) -> Tombstone {
        // A call that is dropped during its write never learns that the write went unanswered.
        let may_arrive_late = self.has_unanswered_write || self.own_text.is_none();
        if may_arrive_late && self.has_expected_tombstone {
            Tombstone::Unique
        } else {
            Tombstone::Plain
        }
    }
}

/// # Queries
impl State {
    /// Returns the mark in `stored`, if it keeps this attempt from writing its own.
    fn blocking_mark(&self, stored: Option<&str>, has_recover: bool) -> Option<StoredMark> {
        // A cleared mark doesn't parse. A checked mark still blocks a call that has its own
        // `recover`, because only that lookup has the real parameters.
        let stored = stored.filter(|text| Some(*text) != self.replaceable_text().as_deref())?;
        StoredMark::parse(stored.to_owned()).filter(|mark| has_recover || !mark.is_checked)
    }

    /// Returns whether the function may start now.
    pub(super) fn is_marked(&self) -> bool {
        matches!(self.phase, Phase::Marked(_))
    }

    /// Returns whether the function, or work that it has started, may be running.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running { .. } | Phase::Returned { .. })
    }

    pub(super) fn is_recovering(&self) -> bool {
        matches!(self.phase, Phase::Recovering(_))
    }

    /// Returns the horizon that limits the lease. Returns `None` before the store confirms the
    /// mark, and after the attempt is over.
    pub(super) fn horizon(&self) -> Option<Horizon> {
        match self.phase {
            Phase::Marked(horizon)
            | Phase::Running { horizon, .. }
            | Phase::NoEffect(horizon)
            | Phase::Returned { horizon, .. } => Some(horizon),
            _ => None,
        }
    }

    /// Returns whether releasing the lock has to wait for the last write, which clears the mark or
    /// records that the attempt has ended. If the lock were released first, the next caller would
    /// find a mark that still says "running".
    pub(super) fn blocks_release(&self) -> bool {
        self.horizon().is_some()
            || matches!(
                self.phase,
                Phase::Marking | Phase::Clearing | Phase::Ended { .. }
            )
    }

    /// Returns whether the result is saved, but the mark hasn't been deleted yet.
    pub(super) fn awaits_deletion(&self) -> bool {
        matches!(self.phase, Phase::Saved { .. })
    }

    /// Returns whether the key stays in doubt even if the last write succeeds.
    pub(super) fn is_in_doubt(&self) -> bool {
        matches!(self.phase, Phase::Ended { .. })
    }

    /// Returns the mark's last known value, if it is safe to delete the mark in the same request
    /// that saves the result.
    pub(super) fn deletable_text(&self) -> Option<String> {
        // An unanswered write could still arrive and recreate a deleted mark. In that case, the
        // mark has to be replaced with a tombstone instead.
        self.known_text()
            .filter(|_| !self.has_unanswered_write)
            .cloned()
    }

    pub(super) fn own_text(&self) -> Option<String> {
        self.own_text.clone()
    }

    pub(super) fn has_earlier(&self) -> bool {
        self.earlier.is_some()
    }

    /// Returns the earlier mark for which `recover` has conclusively found nothing.
    pub(super) fn replaceable_text(&self) -> Option<String> {
        self.proof.clone()?.0
    }

    fn known_text(&self) -> Option<&String> {
        let earlier = self.earlier.as_ref().map(|earlier| &earlier.text);
        self.own_text.as_ref().or(earlier)
    }

    fn was_checked(&self) -> bool {
        self.earlier.as_ref().is_some_and(|mark| mark.is_checked)
    }
}
