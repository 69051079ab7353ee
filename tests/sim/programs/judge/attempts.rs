//! Checks that finished or interrupted work runs again only when the manual allows it.
//!
//! Each idempotent attribute of a function that starts makes an [`Attempt`] on its key. The attempt
//! lasts as long as any work that distlock does for the call, including detached nested calls. When
//! a new attempt starts, each earlier one on the same key needs an excuse.

mod lookups;
mod commands;
mod rivals;

use std::time::Duration;

use self::commands::CommandRecord;
use self::rivals::Rival;
use super::{CallRecord, Judge, SeenLease, at_least};
use crate::LockError;
use crate::sim::age;
use crate::sim::programs::Call;
use crate::sim::programs::program::{Command, Ending, Level};
use crate::sim::search::manual::{Excuse, Promise};

#[derive(Default)]
pub(super) struct Attempts {
    all: Vec<Attempt>,
    commands: Vec<CommandRecord>,
    rivals: Vec<Rival>,
}

#[derive(Clone)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct Attempt {
    key: String,
    call: Call,
    level: Level,
    started: Duration,
    last_active: Duration,
    has_effect: bool,
    /// Whether any of its work ran after its lease had ended.
    has_outlived_lease: bool,
    /// The earliest time at which a result that `recover` found for this attempt can expire.
    recovered_until: Option<Duration>,
    /// Whether a lookup that began after `settle` has found nothing.
    is_ruled_out: bool,
    /// Whether a lookup has found nothing, whenever it began.
    was_missed: bool,
    /// The call whose `recover` has contradicted an earlier lookup, and so had to restore the mark.
    reopened_by: Option<Call>,
    /// Whether a later attempt has started, or an operator has declared that this one is over.
    is_replaced: bool,
    /// Whether the key has had a result since the attempt started, which ends its mark.
    has_seen_result: bool,
}

impl Attempt {
    /// Returns the promise that an unexcused rerun breaks, which is `otherwise` unless it follows a
    /// lookup.
    fn broken_by_rerun(&self, otherwise: Promise) -> Promise {
        if self.was_missed {
            Promise::SettleFollowsAllWork
        } else {
            otherwise
        }
    }
}

impl Judge {
    pub(super) fn begin_attempts(&mut self, call: Call) {
        for (key, level) in self.result_keys(call) {
            if self.status(&key).result.is_some() {
                let how = format_args!("{call:?} starts although `{key}` has a result");
                self.broke(Promise::WorkIsNotRepeated, how);
            }

            for index in 0..self.attempts.all.len() {
                let earlier = &self.attempts.all[index];
                if earlier.key == key && earlier.call != call && !earlier.is_replaced {
                    self.check_repetition(index, call, &level);
                }
            }

            self.attempts.all.push(Attempt {
                key,
                call,
                level,
                started: age(),
                last_active: age(),
                has_effect: false,
                has_outlived_lease: false,
                recovered_until: None,
                is_ruled_out: false,
                was_missed: false,
                reopened_by: None,
                is_replaced: false,
                has_seen_result: false,
            });
        }
    }

    /// Checks that `call` may start under `level`, after the attempt at `index`.
    fn check_repetition(&mut self, index: usize, call: Call, level: &Level) {
        let earlier = self.attempts.all[index].clone();
        let Attempt { key, call: old, .. } = &earlier;
        let record = self.call(*old);
        let is_marked = earlier.level.keep_mark().is_some();
        let has_marks = is_marked && level.keep_mark().is_some();
        let success = record
            .finished
            .filter(|_| record.ending == Ending::Succeeds);
        let is_unsaved = self.may_save_late(*old);
        let doubt = self.excuses_for_doubt(&earlier);

        if let Some(finished) = success {
            let end = finished + at_least(earlier.level.keep().unwrap_or_default());
            let is_forgotten = self.had_command(&earlier, &[Command::Forget]);
            let is_decided = !is_marked || doubt.iter().any(|(_, applies)| *applies);
            let excuses = [
                (Excuse::ResultExpired, age() >= end || is_forgotten),
                (Excuse::NotSaved, is_unsaved && is_decided),
                (Excuse::Superseded, self.has_expired_rival(&earlier)),
            ];
            let promise = earlier.broken_by_rerun(Promise::WorkIsNotRepeated);
            self.broke_unless(
                promise,
                &excuses,
                format_args!("{call:?} repeats {old:?} on `{key}`"),
            );
        } else if is_marked {
            let promise = if has_marks {
                earlier.broken_by_rerun(Promise::DoubtBlocksWork)
            } else {
                Promise::DoubtBlocksResults
            };
            let how = format_args!("{call:?} starts while {old:?} leaves `{key}` in doubt");
            self.broke_unless(promise, &doubt, how);
        }

        let earlier = &mut self.attempts.all[index];
        earlier.is_replaced = has_marks || !is_marked;
        earlier.has_seen_result |= !has_marks;
    }

    /// Lists the reasons why an attempt without a saved result may no longer block its key.
    fn excuses_for_doubt(&self, attempt: &Attempt) -> [(Excuse, bool); 6] {
        let decisions = [Command::ForgetDoubt, Command::Resolve];
        let is_cut_off = self.is_cut_off(attempt);
        let end = if is_cut_off {
            attempt.started
        } else {
            attempt.last_active
        };
        let keep = attempt.level.keep_mark().unwrap_or_default();
        let is_disrupted = |call| self.was_disrupted(self.call(call).user);

        [
            (Excuse::Definite, self.is_definite(attempt)),
            (
                Excuse::Determined,
                attempt.is_ruled_out || self.had_command(attempt, &decisions),
            ),
            (
                Excuse::ResultExpired,
                attempt.recovered_until.is_some_and(|end| age() >= end)
                    || self.may_have_result(attempt)
                        && self.had_command(attempt, &[Command::Forget]),
            ),
            (Excuse::DoubtExpired, age() >= end + at_least(keep)),
            (Excuse::CutOff, is_cut_off && attempt.was_missed),
            (
                Excuse::WrongId,
                attempt.reopened_by.is_some_and(is_disrupted),
            ),
        ]
    }

    /// Returns whether anything can have saved a result for the attempt's key.
    fn may_have_result(&self, attempt: &Attempt) -> bool {
        let mut on_key = self.attempts.all.iter().filter(|it| it.key == attempt.key);
        let saves = |it: &Attempt| {
            it.recovered_until.is_some() || self.call(it.call).ending == Ending::Succeeds
        };
        on_key.any(saves) || self.had_command(attempt, &[Command::Recover])
    }

    fn is_definite(&self, attempt: &Attempt) -> bool {
        let record = self.call(attempt.call);
        let has_declined = record.finished.is_some() && record.ending == Ending::Declines;
        has_declined && attempt.level.has("definite")
    }

    /// Returns whether an attempt may have been unable to tell the store that it is still running.
    fn is_cut_off(&self, attempt: &Attempt) -> bool {
        let process = self.call(attempt.call).process();
        attempt.has_outlived_lease && self.was_cut_off(process, attempt.started)
    }

    /// Records that a step of `call` is running, which is work for each enclosing attempt too.
    pub(super) fn continue_attempts(&mut self, calls: &[Call]) {
        for index in 0..self.attempts.all.len() {
            let call = self.attempts.all[index].call;
            if !calls.contains(&call) {
                continue;
            }

            let has_lease = self.call(call).leases.iter().all(SeenLease::is_held);
            let attempt = &mut self.attempts.all[index];
            attempt.last_active = age();
            attempt.is_ruled_out = false;
            attempt.has_outlived_lease |= !has_lease;

            if attempt.is_replaced && attempt.level.keep_mark().is_some() {
                self.check_overlap(index);
            }
        }
    }

    /// Checks the attempt at `index`, which is still working although it has been replaced.
    fn check_overlap(&mut self, index: usize) {
        let attempt = &self.attempts.all[index];
        let record = self.call(attempt.call);
        let has_succeeded = record.finished.is_some() && record.ending == Ending::Succeeds;
        let has_result = has_succeeded
            || attempt.has_seen_result
            || self.had_command(attempt, &[Command::Resolve]);

        let excuses = [
            (Excuse::ResultExpired, has_result),
            (Excuse::Definite, self.is_definite(attempt)),
            (Excuse::CutOff, self.is_cut_off(attempt)),
        ];
        let (call, key) = (attempt.call, attempt.key.clone());
        let how = format_args!("{call:?} is still working, but `{key}` treats it as over");
        self.broke_unless(Promise::SettleFollowsAllWork, &excuses, how);
    }

    pub(in crate::sim::programs) fn had_effect(&mut self, caller: Option<Call>) {
        self.note(format_args!("{caller:?} has an effect"));
        let calls = self.employers(caller);
        for attempt in &mut self.attempts.all {
            attempt.has_effect |= calls.contains(&attempt.call);
        }
    }

    pub(super) fn check_doubt_error(&mut self, call: Call, error: &LockError) {
        let (LockError::InDoubt { key, .. }
        | LockError::DifferentRequest {
            key,
            in_doubt: true,
            ..
        }) = error
        else {
            return;
        };

        let is_open = |attempt: &Attempt| {
            let record = self.call(attempt.call);
            let has_succeeded = record.finished.is_some() && record.ending == Ending::Succeeds;
            let is_closed = has_succeeded || self.is_definite(attempt);
            let is_lost = record.leases.iter().any(SeenLease::is_lost);

            let is_marked = attempt.key == *key && attempt.level.keep_mark().is_some();
            is_marked && !attempt.is_replaced && (!is_closed || is_lost)
        };
        if !self.attempts.all.iter().any(is_open) {
            let read = self.call(call).lookup_began.unwrap_or_else(age);
            self.broke_unless(
                Promise::NoDoubtWithoutAttempt,
                &[
                    (Excuse::WronglyInDoubt, self.may_have_stray_mark(key)),
                    (Excuse::TicketUsedUp, self.may_have_late_mark(key, read)),
                    (Excuse::LostInLookup, self.was_lost_in_lookup(key, read)),
                ],
                format_args!("{call:?} finds `{key}` in doubt, but no attempt was interrupted"),
            );
        }
    }

    /// Returns whether a fault or a revocation can have left a mark on `key` that no later attempt has replaced.
    fn may_have_stray_mark(&self, key: &str) -> bool {
        let is_marked = |it: &&Attempt| it.key == key && it.level.keep_mark().is_some();
        let latest = self.attempts.all.iter().rfind(is_marked);
        let since = latest.map_or(Duration::ZERO, |it| it.started);

        let calls = self.calls.iter().filter(|it| writes_mark(it, key));
        let mut writers = calls.map(|it| it.user).chain(self.operators(key));
        writers.any(|user| self.disrupted_until(user) >= Some(since))
            || self.was_revoked(key, since)
    }

    /// Returns whether a call that hadn't started, or one of its callers, was moved out of the function
    /// that held `key` just before the mark was `read`. Its mark can then arrive after the release, and
    /// is cleared a moment later.
    fn may_have_late_mark(&self, key: &str, read: Duration) -> bool {
        self.calls.iter().enumerate().any(|(number, record)| {
            let lineage = self.lineage(Call(number));
            let mut moves = lineage.filter_map(|call| self.call(call).moved);
            let is_recent = |moved: Duration| read < moved + Duration::from_secs(1);
            writes_mark(record, key) && record.leases.is_empty() && moves.any(is_recent)
        })
    }

    /// Returns whether a call has written a mark for `key`, lost that lock, and was still running
    /// `recover` when the mark was `read`.
    fn was_lost_in_lookup(&self, key: &str, read: Duration) -> bool {
        self.calls.iter().enumerate().any(|(number, record)| {
            let mut leases = record.lookup_leases.iter().flatten();
            let is_lost = leases.any(|it| it.lease.key() == key && it.is_lost());
            let was_looking = self.running_lookups().any(|it| it == Call(number))
                || read < self.user(record.user).waits_since + super::users::GRACE;

            writes_mark(record, key) && record.leases.is_empty() && is_lost && was_looking
        })
    }

    /// Returns the key and the attribute of each result that `call` saves.
    fn result_keys(&self, call: Call) -> Vec<(String, Level)> {
        let record = self.call(call);
        let levels = record.keys.iter().zip(&record.function.levels);
        let saving = levels.filter(|(_, level)| level.keep().is_some());
        saving
            .map(|(keys, level)| (keys[0].clone(), *level))
            .collect()
    }
}

fn writes_mark(record: &CallRecord, key: &str) -> bool {
    let mut levels = record.keys.iter().zip(&record.function.levels);
    levels.any(|(keys, level)| keys[0] == key && level.keep_mark().is_some())
}
