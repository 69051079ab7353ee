//! Checks that each due time of the job runs, or is reported as skipped.
//!
//! Reads the `began`, `history`, `entry` and `lost` lines.
//!
//! # Rule
//!
//! Each second from the first due time that has begun to the last one that has begun or was skipped
//! has a `began` line, or is among the skips of an `entry` line. Due times that came from a wrong
//! clock don't count.
//!
//! # Excuses
//!
//! Each must fall into the *gap*: the time from the earlier run's start to the first read of the
//! history after the later run's start.
//!
//! - **The store may have lost the job's state**, so that the job waits for its next due time. A
//!   failover or a restart from a snapshot counts only if the earlier run began within the lag.
//! - **A replica's clock was wrong**, and the history reports an hour of due times as skipped.
//!   Such an entry covers nothing outside its gap, or it would hide all other due times of the run.
//!
//! # Blind spots
//!
//! The check doesn't see the due times before the first run, or whether a skip had a good reason.
//! After the last fault, `run.rs` waits for a run or a skip, so that no gap stays open.

use std::collections::{BTreeMap, BTreeSet};

use super::takeovers::{WRONG_CLOCK_SECS, due, is_scheduled};
use super::{Excuses, Promise, Violation};
use crate::client::job::JOB;
use crate::client::ttl;
use crate::history::{Event, What};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// What the journal has about the due times, which are seconds since 1970.
#[derive(Default)]
struct DueTimes {
    /// When each due time first began. A skip after the last run counts, too, to end the last gap.
    began: BTreeMap<u64, Timestamp>,
    /// The due times whose start the history has recorded. A client may be killed after that, and
    /// before its `began` line.
    started: BTreeSet<u64>,
    /// The entries for skips, as their last due time and their count.
    skips: Vec<(u64, u64)>,
    /// When the watcher saw an entry that came from a wrong clock.
    wrong_clocks: Vec<Timestamp>,
    /// When each read of the history was requested, and when it was answered.
    reads: Vec<(Timestamp, Timestamp)>,
}

/// Returns how many due times were checked, and a violation for each gap that has unreported ones.
pub(super) fn check(
    events: &[Event],
    failed: &Failed,
    excuses: &mut Excuses,
) -> (usize, Vec<Violation>) {
    let times = DueTimes::of(events);
    let (mut checked, mut violations) = (0, Vec::new());
    for ((&before, &from), (&after, &to)) in times.began.iter().zip(times.began.iter().skip(1)) {
        checked += (before..after).count();
        let silent: Vec<_> = (before + 1..after)
            .filter(|due| !times.is_skipped(*due))
            .collect();
        let Some(first) = silent.first() else {
            continue;
        };
        if let Some(excuse) = times.excuse(from.min(to), from.max(to), failed) {
            excuses.add(excuse, silent.len());
            continue;
        }
        violations.push(Violation {
            promise: Promise::Jobs,
            what: format!("the due times {silent:?} have neither run nor been reported as skipped"),
            key: format!("{JOB}@{first}"),
            at: to,
        });
    }
    (checked, violations)
}

impl DueTimes {
    fn of(events: &[Event]) -> DueTimes {
        let mut times = DueTimes::default();
        // The stamp at which the true wall clock showed this second.
        let mut clock = None;
        let mut skipped = BTreeMap::new();
        for Event { at, what, .. } in events {
            match what {
                What::Began(key) if is_scheduled(key) => {
                    times.began.entry(due(key)).or_insert(*at);
                }
                What::History { sent, time } => {
                    clock.get_or_insert((*sent, *time));
                    times.reads.push((*sent, *at));
                }
                What::Entry { count, .. } if *count > WRONG_CLOCK_SECS => {
                    times.wrong_clocks.push(*at);
                }
                What::Entry {
                    is_skip: true,
                    due,
                    count,
                } => {
                    times.skips.push((*due, *count));
                    skipped.entry(*due).or_insert(*at);
                }
                What::Entry { due, .. } => drop(times.started.insert(*due)),
                _ => {}
            }
        }
        let is_true = |due: u64, at: Timestamp| {
            clock.is_some_and(|(stamp, time)| {
                let now = time + at.saturating_duration_since(stamp).as_secs();
                due.abs_diff(now) <= WRONG_CLOCK_SECS
            })
        };
        times.began.retain(|due, at| is_true(*due, *at));
        let last_skip = skipped.into_iter().rfind(|(due, at)| is_true(*due, *at));
        let is_last = |(due, _): &(u64, Timestamp)| times.began.range(due..).next().is_none();
        times.began.extend(last_skip.filter(is_last));
        times
    }

    fn is_skipped(&self, due: u64) -> bool {
        self.skips.iter().any(|&(last, count)| {
            let before = last.saturating_sub(count);
            // A run enters the history when it ends. So the skips before and after it may share an
            // entry, which doesn't count the run.
            let has_run = (before + 1..last).any(|due| self.started.contains(&due));
            (before + u64::from(!has_run)..=last).contains(&due)
        })
    }

    /// Returns the excuse for the gap between runs that began at `from` and `to`.
    fn excuse(&self, from: Timestamp, to: Timestamp, failed: &Failed) -> Option<&'static str> {
        let next_read = self.reads.iter().find(|(sent, _)| *sent > to);
        let end = next_read.map_or(to, |(_, at)| *at);
        // A holder may learn of a loss a ttl later, so the earlier run may have begun after it.
        let since = from.saturating_sub(ttl());
        let mut losses = failed.losses_between(JOB, since, end);
        if losses.any(|loss| loss.forgets_result(from)) {
            Some("unreported due times after the store forgot a job's state")
        } else if self.wrong_clocks.iter().any(|at| (from..=end).contains(at)) {
            Some("due times that a wrong clock reported as skipped")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;
    use crate::loss::{FAILOVER, STEP};

    /// The due times 5000 and 5004 begin at 10 and 50. The history is read at 5 and 60.
    fn is_wrong(more: &str) -> bool {
        let events = read(&format!(
            "5 - history 5 5000\n10 1.j began job:0@5000\n50 2.j began job:0@5004\n\
             60 - history 55 5004\n{more}"
        ));
        let (_, violations) = check(&events, &Failed::of(&events), &mut Excuses::default());
        !violations.is_empty()
    }

    #[test]
    fn each_due_time_runs_or_is_reported() {
        assert!(is_wrong(""));
        assert!(!is_wrong("60 - entry skipped 5003 3\n"));
        assert!(is_wrong("60 - entry skipped 5003 2\n"));
        assert!(is_wrong("60 - entry skipped 5002 2\n"));
        assert!(!is_wrong(
            "20 1.j began job:0@5001\n60 - entry skipped 5003 2\n"
        ));
    }

    #[test]
    fn a_skip_ends_the_last_gap() {
        let is_wrong = |count| {
            is_wrong(&format!(
                "60 - entry skipped 5003 3\n70 - entry skipped 5009 {count}\n"
            ))
        };
        assert!(is_wrong(4) && !is_wrong(5));
    }

    #[test]
    fn an_interruption_is_no_report() {
        assert!(is_wrong(
            "60 - entry interrupted 5001 1\n60 - entry skipped 5003 2\n"
        ));
    }

    #[test]
    fn skips_around_a_run_may_share_an_entry() {
        assert!(!is_wrong(
            "20 1.j began job:0@5002\n60 - entry succeeded 5002 1\n60 - entry skipped 5003 2\n"
        ));
    }

    #[test]
    fn triggers_and_runs_by_a_wrong_clock_open_no_gap() {
        assert!(!is_wrong(
            "60 - entry skipped 5003 3\n70 1.j began job:0@8604\n80 1.j began job:0@1404\n\
             90 1.j began job:0@1000000000000\n"
        ));
    }

    #[test]
    fn a_wrong_clock_excuses_only_its_gap() {
        let is_wrong = |at: u64| is_wrong(&format!("{at} - entry skipped 8600 3601\n"));
        assert_eq!([5, 30, 60, 70].map(is_wrong), [true, false, false, true]);
    }

    #[test]
    fn only_a_loss_of_the_state_is_an_excuse() {
        let after =
            |from: u64, why: &str| is_wrong(&format!("{from} - lost {from} 80 80 * {why}\n"));
        assert!(!after(30, "flush") && !after(58, "flush") && after(70, "flush"));
        assert!(!after(5, FAILOVER) && after(30, FAILOVER) && after(30, STEP));
        assert!(is_wrong("30 - broken server 20 40\n30 - stall 20 40\n"));
    }
}
