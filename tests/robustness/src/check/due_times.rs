//! Checks that each scheduled run of the job either happens or is reported as skipped. A *due time*
//! is the second for which a run is scheduled.
//!
//! The check reads the journal's `began`, `history`, `entry` and `lost` lines.
//!
//! # Rule
//!
//! The job is scheduled once a second, and each second must either have a `began` line in the
//! journal or be reported as skipped by an `entry` line. The check covers the time from the first
//! run that began to the last run that began or was skipped. It ignores runs that were scheduled by
//! a client with a wrong clock.
//!
//! # Tolerated cases
//!
//! A missing run is tolerated in the two cases below. The cause must have occurred during the *gap*
//! around the missing run. The gap begins when the previous run starts. It ends when the test first
//! reads the job's history after the next run has started.
//!
//! - **The store may have lost the job's state**, which makes the job wait for its next scheduled
//!   time. A failover or a restart from a snapshot only counts if the previous run began too
//!   recently to have been replicated or included in the snapshot.
//! - **A client's clock was wrong**, so the job's history reports an hour of runs as skipped. That
//!   history entry only applies to the gap in which it appeared. Otherwise, its hour-long range
//!   would hide every other missing run in the test.
//!
//! # Blind spots
//!
//! The check ignores everything before the job's first run, and can't tell whether a skip was
//! justified. After the last fault, `run.rs` waits for one more run or skip, so that runs that went
//! missing during that fault are detected as well.

use std::collections::{BTreeMap, BTreeSet};

use super::takeovers::{WRONG_CLOCK_SECS, due, is_scheduled};
use super::{Excuses, Promise, Violation};
use crate::client::job::JOB;
use crate::client::ttl;
use crate::history::{Event, What};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// The job's runs and skips, as recorded in the journal. Each is identified by its scheduled time,
/// in seconds since 1970.
#[derive(Default)]
struct DueTimes {
    /// Maps each scheduled time to the moment when its first run began. If any runs were skipped
    /// after the job's last run, the map also includes the last of them, so that the check extends
    /// that far.
    began: BTreeMap<u64, Timestamp>,
    /// The scheduled times of the runs that the job's history shows as started. Some may have no
    /// `began` line in the journal, because a client can be killed before it writes that line.
    started: BTreeSet<u64>,
    /// The history entries for skipped runs. Each pair contains the scheduled time of the last
    /// skipped run, and the number of runs that were skipped.
    skips: Vec<(u64, u64)>,
    /// The times at which the test saw a history entry that was written by a client with a wrong
    /// clock.
    wrong_clocks: Vec<Timestamp>,
    /// When each read of the history was requested, and when it was answered.
    reads: Vec<(Timestamp, Timestamp)>,
}

/// Returns how many scheduled runs were checked, and the violations. There is one violation for
/// each gap in which runs are missing without being reported as skipped.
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
        // A reference point for converting journal timestamps to real time: one timestamp, and the
        // Unix time in seconds at that moment.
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
            // A run is added to the history when it ends, so the skips before and after that run
            // may be merged into one entry. That entry's count doesn't include the run.
            let has_run = (before + 1..last).any(|due| self.started.contains(&due));
            (before + u64::from(!has_run)..=last).contains(&due)
        })
    }

    /// Returns the reason, if any, why runs may be missing between the two runs that began at
    /// `from` and `to`.
    fn excuse(&self, from: Timestamp, to: Timestamp, failed: &Failed) -> Option<&'static str> {
        let next_read = self.reads.iter().find(|(sent, _)| *sent > to);
        let end = next_read.map_or(to, |(_, at)| *at);
        // Look back by one ttl, because a holder may take that long to notice that the store lost
        // its lock. The earlier run may therefore have begun after the data loss.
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

    /// Returns whether the check finds a violation when `more` is added to a fixed journal. In that
    /// journal, the runs scheduled for seconds 5000 and 5004 begin at timestamps 10 and 50, and the
    /// job's history is read at timestamps 5 and 60.
    fn is_wrong(more: &str) -> bool {
        let events = read(&format!(
            "5 - history 5 5000\n10 1.j began job:0@5000\n50 2.j began job:0@5004\n\
             60 - history 55 5004\n{more}"
        ));
        let (_, violations) = check(&events, &Failed::of(&events), &mut Excuses::default());
        !violations.is_empty()
    }

    #[test]
    fn a_missing_run_is_a_violation_unless_it_is_reported_as_skipped() {
        assert!(is_wrong(""));
        assert!(!is_wrong("60 - entry skipped 5003 3\n"));
        assert!(is_wrong("60 - entry skipped 5003 2\n"));
        assert!(is_wrong("60 - entry skipped 5002 2\n"));
        assert!(!is_wrong(
            "20 1.j began job:0@5001\n60 - entry skipped 5003 2\n"
        ));
    }

    #[test]
    fn missing_runs_are_detected_between_the_last_run_and_a_later_skip() {
        let is_wrong = |count| {
            is_wrong(&format!(
                "60 - entry skipped 5003 3\n70 - entry skipped 5009 {count}\n"
            ))
        };
        assert!(is_wrong(4) && !is_wrong(5));
    }

    #[test]
    fn a_run_recorded_as_interrupted_does_not_count_as_skipped() {
        assert!(is_wrong(
            "60 - entry interrupted 5001 1\n60 - entry skipped 5003 2\n"
        ));
    }

    #[test]
    fn one_history_entry_may_cover_the_skips_before_and_after_a_run() {
        assert!(!is_wrong(
            "20 1.j began job:0@5002\n60 - entry succeeded 5002 1\n60 - entry skipped 5003 2\n"
        ));
    }

    #[test]
    fn manual_runs_and_runs_scheduled_by_a_wrong_clock_are_ignored() {
        assert!(!is_wrong(
            "60 - entry skipped 5003 3\n70 1.j began job:0@8604\n80 1.j began job:0@1404\n\
             90 1.j began job:0@1000000000000\n"
        ));
    }

    #[test]
    fn missing_runs_are_blamed_on_a_wrong_clock_only_if_it_was_wrong_at_the_time() {
        let is_wrong = |at: u64| is_wrong(&format!("{at} - entry skipped 8600 3601\n"));
        assert_eq!([5, 30, 60, 70].map(is_wrong), [true, false, false, true]);
    }

    #[test]
    fn a_server_fault_explains_missing_runs_only_if_it_can_lose_the_job_state() {
        let after =
            |from: u64, why: &str| is_wrong(&format!("{from} - lost {from} 80 80 * {why}\n"));
        assert!(!after(30, "flush") && !after(58, "flush") && after(70, "flush"));
        assert!(!after(5, FAILOVER) && after(30, FAILOVER) && after(30, STEP));
        assert!(is_wrong("30 - broken server 20 40\n30 - stall 20 40\n"));
    }
}
