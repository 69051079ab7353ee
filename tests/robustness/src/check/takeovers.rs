//! Checks that the job's runs begin in order, and that a client that takes over the job doesn't
//! silently drop an unfinished run.
//!
//! The check reads the journal's `began`, `finished`, `skipped` and `lost` lines.
//!
//! # Rules
//!
//! 1. Once a run has begun, it must finish or be recorded as skipped before another run begins.
//! 2. Runs must begin in the order of their *due times*, the times for which they were scheduled.
//!
//! # Tolerated cases
//!
//! - **The store may have lost the job's state or its lock** between the two runs. A failover or a
//!   restart from a snapshot only counts if the earlier run began too recently to have been
//!   replicated or included in the snapshot.
//! - For rule 2: **one of the runs was scheduled by a client with a wrong clock.** The job has to
//!   resume its normal schedule afterwards, which means going back to an earlier due time. Injected
//!   faults shift a client's clock by an hour, while runs are normally only seconds apart, so this
//!   case only applies if the two due times differ by more than [`WRONG_CLOCK_SECS`].

use std::collections::BTreeSet;

use super::{Excuses, Promise, Violation};
use crate::client::ttl;
use crate::history::{Event, What};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// The number of digits in the timestamp in a scheduled run's key. Scheduled runs use seconds,
/// while manually triggered runs use milliseconds and so have longer timestamps.
const DUE_DIGITS: usize = 10;

/// If two consecutive runs were scheduled more than this many seconds apart, a client's clock must
/// have been wrong.
pub(super) const WRONG_CLOCK_SECS: u64 = 3_000;

/// The key of a run, and when it began.
type Begun<'a> = (&'a str, Timestamp);

pub(super) fn check(events: &[Event], failed: &Failed, excuses: &mut Excuses) -> Vec<Violation> {
    // `last` is the most recently started run of any kind, while `last_scheduled` ignores manually
    // triggered runs.
    let mut last: Option<Begun<'_>> = None;
    let mut last_scheduled: Option<Begun<'_>> = None;
    let mut ended = BTreeSet::<&str>::new();
    let mut violations = Vec::new();
    for Event { at, who, what } in events {
        let key = match what {
            What::Began(key) => key.as_str(),
            What::Finished(key) | What::Skipped(key) => {
                ended.insert(key);
                continue;
            }
            _ => continue,
        };
        let dropped = last
            .replace((key, *at))
            .filter(|(other, _)| *other != key && !ended.contains(other));
        let overtaken = if is_scheduled(key) {
            last_scheduled.replace((key, *at))
        } else {
            None
        };
        // Comparing the keys as strings is enough, because all scheduled times have the same number
        // of digits.
        let mut overtaken = overtaken.filter(|(other, _)| *other > key);
        let is_of_wrong_clock =
            |(other, _): &mut Begun<'_>| due(other) > due(key) + WRONG_CLOCK_SECS;
        if overtaken.take_if(is_of_wrong_clock).is_some() {
            excuses.add("runs out of turn after a step of a client's clock", 1);
        }
        for (earlier, fault) in [
            (dropped, "which has neither finished nor been skipped"),
            (overtaken, "which is due later"),
        ] {
            let Some((other, began)) = earlier else {
                continue;
            };
            // Look back by one ttl, because a holder may take that long to notice that the store
            // lost its lock.
            let since = began.saturating_sub(ttl());
            let mut losses = failed.losses_between(key, since, *at);
            if losses.any(|loss| !loss.keeps_earlier_writes() || loss.from < began) {
                excuses.add(
                    "runs out of turn after the store forgot a lock or a job's state",
                    1,
                );
                continue;
            }
            violations.push(Violation {
                promise: Promise::Jobs,
                what: format!("{who} began `{key}` after `{other}`, {fault}"),
                key: key.to_owned(),
                at: *at,
            });
        }
    }
    violations
}

pub(super) fn due(key: &str) -> u64 {
    let time = key.rsplit_once('@').and_then(|(_, time)| time.parse().ok());
    time.unwrap_or_default()
}

pub(super) fn is_scheduled(key: &str) -> bool {
    key.rsplit_once('@')
        .is_some_and(|(_, time)| time.len() <= DUE_DIGITS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;

    /// Returns whether the check finds a violation in the following journal, with `more` added. At
    /// timestamp 10, client 1 begins the run scheduled for second 7. At timestamp 50, client 2
    /// begins the run scheduled for `next`.
    fn is_wrong(next: &str, more: &str) -> bool {
        let events = read(&format!(
            "10 1.j began job:0@7\n50 2.j began job:0@{next}\n{more}"
        ));
        !check(&events, &Failed::of(&events), &mut Excuses::default()).is_empty()
    }

    const FINISHED: &str = "20 1.j finished job:0@7\n";

    #[test]
    fn a_run_must_finish_or_be_skipped_before_the_next_one_begins() {
        assert!(is_wrong("8", "") && is_wrong("1000000000000", ""));
        assert!(is_wrong("8", "60 1 skipped job:0@7\n"));
        assert!(!is_wrong("8", FINISHED) && !is_wrong("8", "40 2 skipped job:0@7\n"));
        assert!(!is_wrong("7", ""));
    }

    #[test]
    fn scheduled_runs_must_begin_in_chronological_order() {
        assert!(is_wrong("6", FINISHED));
        assert!(!is_wrong("1000000000000", FINISHED));
    }

    #[test]
    fn out_of_order_runs_are_blamed_on_a_wrong_clock_only_if_scheduled_far_apart() {
        for (later, violations) in [(4_600, 0), (1_060, 1)] {
            let events = read(&format!(
                "10 1.j began job:0@{later}\n20 1.j finished job:0@{later}\n50 2.j began job:0@1000\n"
            ));
            let found = check(&events, &Failed::of(&events), &mut Excuses::default());
            assert_eq!(found.len(), violations);
        }
    }

    #[test]
    fn data_loss_between_two_runs_explains_a_dropped_or_out_of_order_run() {
        assert!(!is_wrong("6", "30 - lost 30 30 30 * flush\n"));
        assert!(is_wrong("6", "60 - lost 60 60 60 * flush\n"));
        assert!(is_wrong("8", "30 - broken 1 30 31\n"));
        assert!(!is_wrong("8", "5 - lost 5 30 30 * failover\n"));
        assert!(is_wrong("8", "20 - lost 20 30 30 * failover\n"));
    }
}
