//! What is promised, held against what was done.
//!
//! - `exclusion`: never two holders that exclude each other, but where the guarantees allow it: a
//!   server has forgotten what it had granted to the first before the second came. Then for no
//!   longer than to the next renewal, or than the lease where that is hindered.
//! - `fences`: the fencing tokens of a key rise from holder to holder, whatever is forgotten.
//! - `registers`: what is written with fencing tokens is linearizable.
//! - `counters`: what is read, and then written without a token, is not lost, but where a server
//!   has forgotten.
//! - `leases`: nobody goes on without its lock, or believes in it for longer than the server keeps
//!   it (looked at on one server).
//! - `left`: nothing stands there without an end, or after the calls that it is for.
//! - `ends`: nobody is told that its lock is lost before its lease ends, but where a server has
//!   forgotten it.
//! - `results`: once the result of a call is saved, the function doesn't run again, and all callers
//!   get that result, until a server has forgotten it.
//! - `effects`: an at-most-once call has no second effect, unless a server has forgotten its mark
//!   or its result, or `settle` was too short.
//! - `jobs`: a due time doesn't run again once it has finished, unless a server has forgotten that,
//!   or a fault kept it from the store.
//! - `takeovers`: a run that has begun finishes or is recorded as skipped before another one begins,
//!   and no due time begins after a later one, unless a server has forgotten something.
//! - no body does anything after the deadline of its lease.
//!
//! Each check counts the exceptions that it makes in [`Excuses`].
//!
//! That all is free in the end, and nothing is left, is looked at in the end, by `run`.

mod exclusion;
mod fences;
mod registers;
mod counters;
mod leases;
mod left;
mod ends;
mod results;
mod effects;
mod jobs;
mod takeovers;

use std::collections::{BTreeMap, BTreeSet};

use harness::holders::{Hold, holds};

use self::effects::Effects;
use self::left::Left;
use crate::history::{Event, What, leased, read};
use crate::loss::{Broken, Failed};

/// What is promised.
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
    Jobs,
    Deadlines,
}

/// A promise that was not kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) promise: Promise,
    pub(crate) what: String,
    pub(crate) key: String,
    /// When it was seen.
    pub(crate) at: u64,
}

/// All that was written down, and what is wrong with it.
pub(crate) struct Checked {
    pub(crate) events: Vec<Event>,
    pub(crate) holds: Vec<Hold>,
    pub(crate) excuses: Excuses,
    pub(crate) exempt: Exempt,
    /// How many writes and reads of registers were checked.
    pub(crate) operations: usize,
    /// How often a holder was compared with what stood on the server.
    pub(crate) compared: usize,
    /// How many locks the watcher saw in the store.
    pub(crate) seen: usize,
    /// How many of these outlasted their calls, and were excused by a slow release.
    pub(crate) slow: usize,
    /// How many calls ended as lost, and were checked for that.
    pub(crate) lost: usize,
    /// For how many keys the result of a call was saved.
    pub(crate) saved: usize,
    pub(crate) effects: Effects,
    pub(crate) violations: Vec<Violation>,
}

/// Counts what would have been a violation without an exception in its check, by a description of
/// each exception.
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

/// How much could not be checked, since a server might have forgotten.
pub(crate) struct Exempt {
    /// The share of the time in which that may have happened, or a lock go on that was forgotten.
    pub(crate) time: f64,
    /// How many holders that came one after the other might have had any token, and of how many.
    pub(crate) pairs: (usize, usize),
}

impl Exempt {
    pub(crate) fn is_above(&self, share: f64) -> bool {
        let (exempt, pairs) = self.pairs;
        #[allow(clippy::cast_precision_loss, reason = "some thousands")]
        let of_pairs = exempt as f64 / pairs.max(1) as f64;
        self.time.max(of_pairs) > share
    }
}

/// Checks a journal and a log of holders.
pub(crate) fn check(journal: &str, holders: &str) -> Checked {
    let (events, holds) = (read(journal), holds(holders));
    let (failed, leased) = (Failed::of(&events), leased(&events));
    let mut excuses = Excuses::default();
    let (mut violations, overlaps) = exclusion::check(&holds, &events, &leased, &failed);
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
    violations.extend(jobs::check(&events, &failed, &mut excuses));
    violations.extend(takeovers::check(&events, &failed, &mut excuses));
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
        violations,
    }
}

/// Whether a run has no violation if the stalls of the machine count as faults. A fault only lifts
/// time limits, such as those for a release, for saving an outcome or for noticing a loss. It never
/// excuses two holders of a lock that the store has kept.
pub(crate) fn passes_with_stalls(journal: &str, holders: &str, stalls: &[Broken]) -> bool {
    let lines: Vec<_> = stalls
        .iter()
        .map(|stall| format!("{} - {}\n", stall.to, stall.line()))
        .collect();
    check(&(lines.concat() + journal), holders)
        .violations
        .is_empty()
}

/// The number of the client that holds.
fn client(hold: &Hold) -> &str {
    hold.token.split('.').next().unwrap_or_default()
}

/// The task that is a holder.
fn worker(holder: &str) -> &str {
    holder.split('/').next().unwrap_or_default()
}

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
    fn a_stall_explains_only_a_delay_at_its_time() {
        let stall = |from| {
            [Broken {
                who: crate::loss::CLIENTS.to_owned(),
                from,
                to: from + 100,
            }]
        };
        let late = "1 7.1 call Tried 1\n2 7.1 done ok\n600000000 7.1 call Tried 3\n600000000 - looked 590000000\n\
            600000000 - stands x:1 t client-7 0\n";
        assert!(passes_with_stalls(late, "", &stall(400_000_000)));
        assert!(!passes_with_stalls(late, "", &stall(700_000_000)));
        let two = "1 start 0.1/1 x k\n2 start 1.1/1 x k\n3 step 0.1/1 x k\n";
        assert!(!passes_with_stalls("", two, &stall(0)));
    }

    #[test]
    fn what_is_done_after_a_deadline_is_a_violation() {
        let checked = check("5 0.1 late x:1 7000000\n", "");
        assert_eq!(
            checked.violations,
            [Violation {
                promise: Promise::Deadlines,
                what: "0.1 has done something under `x:1` 7ms after the deadline of its lease"
                    .to_owned(),
                key: "x:1".to_owned(),
                at: 5
            }]
        );
    }
}
