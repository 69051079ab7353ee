//! Checks a test run's journal and lock holder log against the guarantees in `docs/guarantees.md`.
//!
//! Start with `history.rs`, which defines the terms and the journal's format, and then read
//! `loss.rs`, which describes the faults. Each module here documents the rule that it checks, the
//! cases that it tolerates, and what it can't detect.
//!
//! - `exclusion`: conflicting holders of a key don't overlap.
//! - `fences`: the fencing tokens of a key increase from one holder to the next.
//! - `registers`: reads and fenced writes are linearizable.
//! - `counters`: increments that are protected only by the lock never lose an update.
//! - `leases`: the store holds the lock of each running function, at least until the lease's
//!   deadline.
//! - `left`: each entry in the store expires, and locks are released soon after their calls end.
//! - `ends`: no call reports its lock as lost before its lease has expired.
//! - `results`: once a result is saved, the function doesn't run again, and all callers get it.
//! - `effects`: an at-most-once call never performs its side effect twice.
//! - `tickets`: a suspended lock's ticket can be used to resume the lock at most once.
//! - `jobs`: a scheduled run isn't repeated once it has finished.
//! - `takeovers`: a job run finishes or is recorded as skipped before the next one begins, and
//!   scheduled runs begin in order.
//! - `due_times`: each scheduled run happens, or is reported as skipped.
//!
//! `run.rs` checks the final state: all locks are free, and nothing is left behind.
//!
//! # Deadlines
//!
//! This module itself checks that no locked function does any work after its lease's deadline. The
//! function writes a `late` line to the journal if it runs more than 5 ms after that deadline, and
//! each such line is a violation.
//!
//! A process can be paused after it has checked its lease but before it does the work, and a lease
//! can't protect against that. If a single poll of the future takes more than 5 ms, we assume that
//! the process was paused, and treat any later work in that poll as *interrupted*. Interrupted work
//! doesn't produce a `late` line, and the function isn't considered to hold the lock during it.
//!
//! # Tolerated cases
//!
//! The guarantees allow a rule to be broken in some cases, mostly after a server has lost data. The
//! code calls such a case an *excuse*, and [`Excuses`] counts them for the report.
//!
//! The durations in these comments assume the default time scale of 1, at which the ttl is 800 ms.

mod exclusion;
mod fences;
mod registers;
mod counters;
mod leases;
mod left;
mod ends;
mod results;
mod effects;
mod tickets;
mod jobs;
mod takeovers;
mod due_times;

use std::collections::{BTreeMap, BTreeSet};

use self::effects::Effects;
use self::left::Left;
use crate::history::{Event, Hold, What, holds, leased, read};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// A guarantee, named after the module that checks it. `takeovers` and `due_times` report their
/// violations as `Jobs`, and this module reports its own as `Deadlines`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    Exclusion,
    Fences,
    Registers,
    Counters,
    Leases,
    Left,
    Ends,
    Results,
    Effects,
    Tickets,
    Jobs,
    Deadlines,
}

/// A violation of a guarantee. Cases that the guarantees allow are counted in [`Excuses`] instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) promise: Promise,
    /// The description for the report.
    pub(crate) what: String,
    pub(crate) key: String,
    /// When the violation occurred. The report shows a timeline of the events around this time.
    pub(crate) at: Timestamp,
}

/// The parsed history of a run, and the results of all checks.
pub(crate) struct Checked {
    pub(crate) events: Vec<Event>,
    pub(crate) holds: Vec<Hold>,
    pub(crate) excuses: Excuses,
    pub(crate) exempt: Exempt,
    /// How many writes and reads of the lock-protected data were checked.
    pub(crate) operations: usize,
    /// How many times a lock holder was compared with a snapshot of the store.
    pub(crate) compared: usize,
    /// How many locks the watcher saw in the store.
    pub(crate) seen: usize,
    /// How many locks stayed held too long after their calls ended, but were tolerated because the
    /// release request was slow.
    pub(crate) slow: usize,
    /// How many calls ended with `LockError::Lost`.
    pub(crate) lost: usize,
    /// The number of keys with a saved result.
    pub(crate) saved: usize,
    pub(crate) effects: Effects,
    /// How many scheduled runs of the job were checked, including skipped ones.
    pub(crate) due_times: usize,
    /// All violations, in chronological order.
    pub(crate) violations: Vec<Violation>,
}

/// How often a broken rule was tolerated, keyed by a description of the reason.
#[derive(Debug, Default)]
pub(crate) struct Excuses(pub(crate) BTreeMap<&'static str, usize>);

impl Excuses {
    fn add(&mut self, excuse: &'static str, count: usize) {
        if count > 0 {
            *self.0.entry(excuse).or_default() += count;
        }
    }

    #[cfg(test)]
    fn total(&self) -> usize {
        self.0.values().sum()
    }
}

/// How much of a run was exempt from the checks because of possible data loss in the store. Counted
/// even if no violation occurred.
pub(crate) struct Exempt {
    /// The fraction of the run's duration that was exempt from the mutual exclusion check. See
    /// [`Failed::share_of_time`].
    pub(crate) time: f64,
    /// `(exempt, total)`: how many pairs of consecutive holders the token-order check skipped, and
    /// how many pairs there were.
    pub(crate) pairs: (usize, usize),
}

impl Exempt {
    /// Returns whether the exempt fraction of either the run's duration or the holder pairs exceeds
    /// `share`.
    pub(crate) fn is_above(&self, share: f64) -> bool {
        let (exempt, pairs) = self.pairs;
        #[allow(clippy::cast_precision_loss, reason = "some thousands")]
        let of_pairs = exempt as f64 / pairs.max(1) as f64;
        self.time.max(of_pairs) > share
    }
}

/// Runs all checks on a journal and a log of holders.
pub(crate) fn check(journal: &str, holders: &str) -> Checked {
    let (events, holds) = (read(journal), holds(holders));
    let (failed, leased) = (Failed::of(&events), leased(&events));
    let mut excuses = Excuses::default();
    let (mut violations, overlaps) = exclusion::check_with_tickets(&holds, &events, &failed);
    excuses.add("overlaps after the store forgot a lock", overlaps);
    let fences = fences::check(&holds, &events, &failed);
    violations.extend(fences.violations);
    excuses.add(
        "low fencing tokens after the store forgot a lock",
        fences.late,
    );
    let (operations, unserializable) = registers::check(&events);
    violations.extend(unserializable);
    let forgotten: Vec<_> = failed
        .losses
        .iter()
        .map(|loss| (loss.from, loss.to))
        .collect();
    violations.extend(counters::check(&events, &forgotten, &mut excuses));
    let (overlong, compared) = leases::check(&holds, &events, &leased, &failed, &mut excuses);
    violations.extend(overlong);
    let Left {
        violations: left,
        seen,
        slow,
    } = left::check(&events, &failed, &mut excuses);
    violations.extend(left);
    let (lost, untrue) = ends::check(&events, &failed, &mut excuses);
    violations.extend(untrue);
    let (saved, not_once) = results::check(&holds, &events, &leased, &failed, &mut excuses);
    violations.extend(not_once);
    let (effects, repeated) = effects::check(&events, &failed);
    violations.extend(repeated);
    excuses.add(
        "repeated effects of at-most-once calls",
        effects.excused.values().map(BTreeSet::len).sum(),
    );
    violations.extend(tickets::check(&events, &failed, &mut excuses));
    violations.extend(jobs::check(&events, &failed, &mut excuses));
    violations.extend(takeovers::check(&events, &failed, &mut excuses));
    let (due_times, silent) = due_times::check(&events, &failed, &mut excuses);
    violations.extend(silent);
    violations.extend(events.iter().filter_map(after_deadline));
    excuses.add(
        "steps that a pause interrupted",
        holds.iter().map(|hold| hold.interrupted).sum(),
    );
    violations.sort_by_key(|violation| violation.at);
    let exempt = Exempt {
        time: failed.share_of_time(&events),
        pairs: (fences.exempt, fences.pairs),
    };
    Checked {
        events,
        holds,
        excuses,
        exempt,
        operations,
        compared,
        seen,
        slow,
        lost,
        saved,
        effects,
        due_times,
        violations,
    }
}

/// Returns whether a run passes the checks once the machine's stalls are taken into account.
///
/// The time limits for releasing a lock, saving an outcome and noticing a lost lock are extended by
/// the length of each stall. A stall never makes it acceptable for two holders to overlap unless
/// the store has also lost the lock.
pub(crate) fn passes_with_stalls(journal: &str, holders: &str, stalls: &str) -> bool {
    check(&[journal, stalls].concat(), holders).passes()
}

impl Checked {
    /// Returns whether the run had no violations and not too many slow releases.
    pub(crate) fn passes(&self) -> bool {
        self.violations.is_empty() && !self.has_too_many_slow_releases()
    }

    pub(crate) fn has_too_many_slow_releases(&self) -> bool {
        /// The run fails if more than one in this many locks is left behind by a slow release.
        const LOCKS_PER_SLOW_RELEASE: usize = 100;

        self.slow * LOCKS_PER_SLOW_RELEASE > self.seen
    }
}

/// Returns the ID of the client that held the lock.
fn client(hold: &Hold) -> &str {
    hold.token.split('.').next().unwrap_or_default()
}

/// Extracts the worker from a holder's name.
fn worker(holder: &str) -> &str {
    holder.split('/').next().unwrap_or_default()
}

/// Returns the violation for a `late` line, and `None` for any other event.
fn after_deadline(event: &Event) -> Option<Violation> {
    let What::Late { key, by } = &event.what else {
        return None;
    };
    let what = format!(
        "{} has done something under `{key}` {by:?} after the deadline of its lease",
        event.who
    );
    Some(Violation {
        promise: Promise::Deadlines,
        what,
        key: key.clone(),
        at: event.at,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_stall_makes_a_late_release_acceptable_but_not_overlapping_holders() {
        let stall = |from: u64| format!("{from} - stall {from} {}\n", from + 250_000_000);
        let late = "1 7.1 call Tried 1\n2 7.1 done ok\n600000000 7.1 call Tried 3\n600000000 - looked 590000000\n\
            600000000 - stands x:1 t client-7 0\n";
        assert!(passes_with_stalls(late, "", &stall(300_000_000)));
        assert!(!passes_with_stalls(late, "", &stall(700_000_000)));
        let two = "1 start 0.1/1 x k\n2 start 1.1/1 x k\n3 step 0.1/1 x k\n";
        assert!(!passes_with_stalls("", two, &stall(0)));
    }

    #[test]
    fn working_after_the_lease_deadline_is_a_violation() {
        let checked = check("5 0.1 late x:1 7000000\n", "");
        assert_eq!(
            checked.violations,
            [Violation {
                promise: Promise::Deadlines,
                what: "0.1 has done something under `x:1` 7ms after the deadline of its lease"
                    .to_owned(),
                key: "x:1".to_owned(),
                at: Timestamp::from_nanos(5)
            }]
        );
    }
}
