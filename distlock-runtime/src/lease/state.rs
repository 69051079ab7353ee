//! The life of a token, as a state machine that doesn't read the clock or do any I/O.
//! `ARCHITECTURE.md` has a picture of its stages.
//!
//! A token has one *owner* at a time, which decides what happens to it. Once the owner leaves or
//! misses its deadline, the watchdog takes the remaining steps.
//!
//! # Rules
//!
//! The tests check these rules for every sequence of events.
//!
//! 1. The watchdog releases a token only after its owner has left or missed a deadline, and only
//!    when no result is being saved. The exception is the end of a shutdown.
//! 2. A token that may have been sent in a release is never held or offered again.
//! 3. A token that has lost its owner always has a next step, until it is released or has expired.
//! 4. Until that release is confirmed, a shutdown and the next local call both wait for it.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::retry::{Answer, Retry, Round, Tick};
use crate::base::clock::Time;

const NEVER: Time = Time::FAR_FUTURE;

/// The state of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct State {
    pub(super) stage: Stage,
    /// When the watchdog takes its next step, or [`NEVER`] if it has none or is already taking it.
    /// In `Held`, that step is the end of `min_hold`. In the owner's other stages, it is to take over.
    pub(super) due: Time,
    /// The end of `min_hold`. An earlier release becomes a last renewal that lasts until this time.
    pub(super) not_before: Time,
    /// How many results the watchdog is saving.
    pub(super) saves: u32,
    /// Whether a save has found another holder. Its retries can last as long as that holder.
    is_superseded: bool,
    /// How many calls that have ended are still closing a mark or waiting for a save.
    closings: u32,
    pub(super) purpose: Purpose,
    ttl: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// A request may have acquired the lock, or a place in the store's queue.
    Asking,
    Held,
    /// The lock is waiting for another local call to take it over.
    Offered,
    /// The owner is sending the release itself.
    Sending {
        has_result: bool,
    },
    /// The owner has left, and the release has to wait until the results are saved.
    Saving,
    /// The watchdog is retrying the release, because the lock may still be held.
    Releasing(Retry),
    /// The lock is free, but a delayed request could set it again, so the release is repeated.
    Repeating(Retry),
    /// The store hasn't answered for a whole `ttl`. When a paused server resumes, it executes its
    /// pending requests no matter how old they are, so one more release follows the outage.
    Abandoned,
    Done,
}

/// Whom the token was requested for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Call,
    /// A call that is still waiting for another key. See `queue/prefetch.rs`.
    Prefetch,
    /// A prefetch that has to give way to another local call.
    Cancelled,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    /// The store has granted the lock.
    Granted,
    /// The owner offers its lock, or its place in the store's queue, until this time.
    Offer(Time),
    /// A local call accepts the offer.
    Take,
    /// The owner begins to release the lock. The watchdog takes over at `until`.
    Send {
        until: Time,
        has_result: bool,
    },
    /// The owner's release has ended.
    Sent(Answer),
    /// The store has nothing for this token, or another record has become responsible for it.
    Forget,
    /// The owner has been dropped.
    Leave,

    /// `min_hold` has begun, and ends at this time.
    MinHold(Time),
    SaveBegan,
    Superseded,
    SaveEnded,
    ClosingBegan,
    ClosingEnded,
    /// The lock may have been lost, so nobody should take it over.
    Withdraw,
    /// A local call needs one of the token's keys.
    GiveWay,
    /// A shutdown has begun.
    Shutdown,
    /// A shutdown has marked the lease as lost, and has stopped waiting for the owner.
    Seize,

    /// The time in [`State::due`] has come.
    Due,
    /// The watchdog's release, which was sent at this tick, has ended.
    Answered(Answer, Tick),
    /// The outage is over.
    Recovered,
    /// The watchdog has too many releases to retry.
    Overflow,
}

/// The next step for the sender of an event.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Continue,
    /// The event doesn't apply, usually because the watchdog has taken over.
    Stop,
    /// End the calls that `min_hold` has retained.
    EndMinHold,
    /// Save the result that the owner's release was carrying.
    Save,
    Release,
    AwaitRecovery,
}

impl State {
    pub(super) fn new(stage: Stage, ttl: Duration) -> State {
        State {
            stage,
            due: NEVER,
            not_before: Time::default(),
            saves: 0,
            is_superseded: false,
            closings: 0,
            purpose: Purpose::Call,
            ttl,
        }
    }

    /// Applies `event`.
    pub(super) fn step(&mut self, event: Event, now: Time) -> Action {
        use Stage::{Abandoned, Asking, Done, Held, Offered, Releasing, Repeating, Sending};

        match (event, self.stage) {
            (Event::Granted, Asking) => self.enter(Held, NEVER),
            (Event::Offer(until), Asking) => self.due = until,
            (Event::Offer(until), Held) if self.may_offer(now) => self.enter(Offered, until),
            (Event::Take, Asking) => self.due = NEVER,
            // The release of a call's other keys begins before the call sends it.
            (Event::Take, Held)
            | (
                Event::Send {
                    has_result: false, ..
                },
                Sending { has_result: false },
            ) => {}
            (Event::Take, Offered) => {
                self.purpose = Purpose::Call;
                self.enter(Held, NEVER);
            }
            (Event::Send { until, has_result }, Held) => return self.send(until, has_result, now),
            (Event::Sent(Answer::Unsettled), Sending { .. }) => {
                let (retry, at) = Retry::repeat(now, self.ttl);
                self.enter(Repeating(retry), at);
            }
            (Event::Sent(Answer::Settled), Sending { .. })
            | (Event::Forget, Asking | Held | Offered | Sending { has_result: false })
            | (Event::Overflow, Releasing(_) | Repeating(_)) => self.enter(Done, NEVER),
            (Event::Sent(Answer::Failed), Sending { .. })
            | (Event::Leave, Asking | Held | Offered | Sending { .. }) => self.leave(now),

            (Event::MinHold(end), Held) => {
                self.not_before = self.not_before.max(end);
                self.due = self.not_before;
            }
            (Event::SaveBegan, _) => self.saves += 1,
            (Event::Superseded, _) => self.is_superseded = true,
            (Event::SaveEnded, _) => self.end_save(now),
            (Event::ClosingBegan, _) => self.closings += 1,
            (Event::ClosingEnded, _) => self.closings -= 1,
            (Event::Withdraw, Asking | Offered) if self.due != NEVER => self.leave(now),
            (Event::GiveWay, _) if self.purpose == Purpose::Prefetch => {
                self.purpose = Purpose::Cancelled;
                return self.step(Event::Withdraw, now);
            }
            // A shutdown can't wait for `min_hold`, so `not_before` alone has to enforce it.
            (Event::Shutdown, Held) if self.due != NEVER => self.due = now,
            (Event::Seize, Held) => self.release(now),

            (Event::Due, _) => return self.take_turn(now),
            (Event::Answered(answer, sent), Releasing(retry) | Repeating(retry)) => {
                return self.answered(retry, answer, sent, now);
            }
            (Event::Recovered, Abandoned) => self.enter(Repeating(Retry::last(now, self.ttl)), now),
            _ => return Action::Stop,
        }
        Action::Continue
    }

    fn enter(&mut self, stage: Stage, due: Time) {
        self.stage = stage;
        self.due = due;
    }

    fn may_offer(&self, now: Time) -> bool {
        self.saves == 0 && self.not_before <= now && self.purpose != Purpose::Cancelled
    }

    fn send(&mut self, until: Time, has_result: bool, now: Time) -> Action {
        self.enter(Stage::Sending { has_result }, until);
        if self.saves == 0 {
            return Action::Continue;
        }

        self.leave(now);
        Action::Stop
    }

    /// Passes the token to the watchdog.
    fn leave(&mut self, now: Time) {
        match self.stage {
            Stage::Sending { has_result: true } => self.enter(Stage::Saving, now),
            _ if self.saves > 0 => self.enter(Stage::Saving, NEVER),
            _ => self.release(now),
        }
    }

    fn release(&mut self, now: Time) {
        self.enter(Stage::Releasing(Retry::first(now, self.ttl)), now);
    }

    fn end_save(&mut self, now: Time) {
        self.saves -= 1;
        self.is_superseded &= self.saves > 0;

        if self.stage == Stage::Saving && self.due == NEVER {
            self.leave(now);
        }
    }

    /// Returns the watchdog's next step. Nothing else is due until that step has ended.
    fn take_turn(&mut self, now: Time) -> Action {
        self.due = NEVER;
        match self.stage {
            Stage::Held => Action::EndMinHold,
            Stage::Asking | Stage::Offered | Stage::Sending { .. } => self.step(Event::Leave, now),
            Stage::Saving => {
                self.saves += 1;
                Action::Save
            }
            Stage::Releasing(_) | Stage::Repeating(_) => Action::Release,
            Stage::Abandoned | Stage::Done => Action::Stop,
        }
    }

    fn answered(&mut self, retry: Retry, answer: Answer, sent: Tick, now: Time) -> Action {
        match (answer, retry.next(answer, sent, now, self.ttl)) {
            (Answer::Failed, Some((retry, at))) => self.enter(Stage::Releasing(retry), at),
            (Answer::Unsettled, Some((retry, at))) => self.enter(Stage::Repeating(retry), at),
            (Answer::Failed, None) if retry.round != Round::Last => {
                self.enter(Stage::Abandoned, NEVER);
                return Action::AwaitRecovery;
            }
            _ => self.enter(Stage::Done, NEVER),
        }
        Action::Continue
    }

    /// Returns whether the lock has to be renewed, for a function or for a result that isn't saved.
    pub(super) fn is_renewed(&self) -> bool {
        matches!(
            self.stage,
            Stage::Held | Stage::Sending { has_result: true } | Stage::Saving
        )
    }

    /// Returns the end of `min_hold`, if that is still retaining a call.
    pub(super) fn min_hold_end(&self) -> Option<Time> {
        (self.stage == Stage::Held && self.due != NEVER).then_some(self.not_before)
    }

    /// Returns whether a release is waiting in the watchdog's schedule.
    pub(super) fn is_queued(&self) -> bool {
        matches!(self.stage, Stage::Releasing(_) | Stage::Repeating(_)) && self.due != NEVER
    }

    /// Returns whether a shutdown has to wait for this token, even if no call is active.
    pub(super) fn delays_shutdown(&self) -> bool {
        match self.stage {
            _ if self.saves > 0 || self.closings > 0 => true,
            Stage::Asking | Stage::Offered | Stage::Sending { .. } => self.due != NEVER,
            Stage::Saving | Stage::Releasing(_) => true,
            // Only a repeat that is already in flight is worth waiting for.
            Stage::Repeating(_) => self.due == NEVER,
            Stage::Held | Stage::Abandoned | Stage::Done => false,
        }
    }

    /// Returns whether a local call that was refused at the tick `refused` should wait for this token.
    ///
    /// A call only waits for distlock's own steps. If the application's work or `min_hold` delays
    /// the release, the call would wait in vain.
    pub(super) fn delays_next_call(&self, refused: Tick) -> bool {
        match self.stage {
            Stage::Releasing(_) => true,
            Stage::Repeating(retry) if retry.is_awaited_at(refused) => true,
            _ if self.is_superseded => false,
            _ if self.closings > 0 => true,
            Stage::Asking | Stage::Held => self.purpose == Purpose::Cancelled,
            Stage::Sending { has_result } => !has_result && self.due != NEVER,
            Stage::Saving => true,
            Stage::Offered | Stage::Repeating(_) | Stage::Abandoned | Stage::Done => false,
        }
    }

    /// Returns whether this is a prefetch that may hold its locks.
    pub(super) fn is_prefetch(&self) -> bool {
        let is_free = matches!(
            self.stage,
            Stage::Repeating(_) | Stage::Abandoned | Stage::Done
        );
        self.purpose != Purpose::Call && !is_free
    }
}
