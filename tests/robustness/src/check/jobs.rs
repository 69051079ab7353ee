//! Checks that a scheduled run of the job isn't repeated once it has finished. Each run is
//! identified by its *due time*, the second for which it is scheduled.
//!
//! The check reads the journal's `began`, `finished`, `saved`, `lost`, `broken` and `stall` lines.
//! `exclusion` checks that runs don't overlap, `takeovers` checks their order, and `due_times`
//! checks that none is missing.
//!
//! # Rule
//!
//! Once the journal has a `finished` line for a key, it must not have a later `began` line for that
//! key.
//!
//! # Tolerated cases
//!
//! - **The store may have lost the run's lock or its outcome.** The data loss must have happened
//!   between one ttl before the original run began and the start of the repeated run. If the loss
//!   began after the outcome was saved, it must also be a kind of fault that can destroy a saved
//!   result (`Loss::forgets_result`).
//! - **A fault stopped the outcome from reaching the store.** There must be no `saved` line between
//!   the end of the original run and the start of the repeated run. In addition, a fault must have
//!   affected the original run's client between the starts of the two runs.
//! - **The machine stalled for so long that the lease may have expired.** The stalls must add up to
//!   more than [`LEASE_MARGIN`], counting from one ttl before the original run finished until the
//!   repeated run began. Again, there must be no `saved` line between the two runs.
//!
//! # Blind spots
//!
//! On a cluster, a repeated run is tolerated after any node has lost data, even if that node
//! doesn't store the job.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Excuses, Promise, Violation};
use crate::client::ttl;
use crate::history::{Event, What};
use crate::loss::Failed;
use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// The longest machine stall that still leaves time to save a run's outcome before the lease
/// expires. A lease that is being renewed always has at least 533 ms left, and we allow 350 ms for
/// saving the outcome, the same as for a release. This margin is the difference.
const LEASE_MARGIN: Duration = Duration::from_millis(183);

/// A run that has finished.
struct Finished<'a> {
    who: &'a str,
    began: Timestamp,
    at: Timestamp,
    /// When the store confirmed that it had saved the outcome. This is the time of the first
    /// `saved` line for this key after the run finished.
    saved: Option<Timestamp>,
}

/// Compares each run with the last finished run that was scheduled for the same time.
pub(super) fn check(events: &[Event], failed: &Failed, excuses: &mut Excuses) -> Vec<Violation> {
    let mut began = BTreeMap::<&str, Timestamp>::new();
    let mut finished = BTreeMap::<&str, Finished<'_>>::new();
    let mut violations = Vec::new();
    for Event { at, who, what } in events {
        match what {
            What::Began(key) => {
                began.insert(who, *at);
                let Some(earlier) = finished.get(&**key) else {
                    continue;
                };
                if let Some(excuse) = excuse(key, earlier, *at, failed) {
                    excuses.add(excuse, 1);
                } else {
                    let what = format!("{who} ran `{key}`, which {} had finished", earlier.who);
                    violations.push(Violation {
                        promise: Promise::Jobs,
                        what,
                        key: key.clone(),
                        at: *at,
                    });
                }
            }
            What::Finished(key) => {
                finished.insert(
                    key,
                    Finished {
                        who,
                        began: began[&**who],
                        at: *at,
                        saved: None,
                    },
                );
            }
            What::Saved { key, .. } => {
                if let Some(run) = finished.get_mut(&**key) {
                    run.saved.get_or_insert(*at);
                }
            }
            _ => {}
        }
    }
    violations
}

/// Returns the reason, if any, why the finished run `earlier` was allowed to repeat at time
/// `again`.
fn excuse(
    key: &str,
    earlier: &Finished<'_>,
    again: Timestamp,
    failed: &Failed,
) -> Option<&'static str> {
    // If the store never confirmed saving the run's outcome, any data loss before the repeated run
    // may have destroyed the lock.
    let saved = earlier.saved.unwrap_or(again);
    // A holder may take up to one ttl to notice a data loss, so a run can begin with a lock that is
    // already lost. We therefore also look at the ttl before the run began. If the lock is lost
    // before the outcome is saved, a second client can acquire it and repeat the run.
    let mut losses = failed.losses_between(key, earlier.began.saturating_sub(ttl()), again);
    let client = earlier.who.split('.').next().unwrap_or_default();
    let stalled = failed.stalled(earlier.at.saturating_sub(ttl()), again);
    if losses.any(|loss| loss.from <= saved || loss.forgets_result(saved)) {
        Some("repeated due times after the store forgot a lock or an outcome")
    } else if earlier.saved.is_none() && failed.may_delay(client, earlier.began, again) {
        Some("repeated due times whose outcome a fault kept from the store")
    } else if earlier.saved.is_none() && stalled > scaled(LEASE_MARGIN) {
        Some("repeated due times whose outcome a stall kept from the store")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;
    use crate::loss::STEP;

    const SAVED: &str = "30 1 saved job:0@7 t\n";

    /// Returns whether the check finds a violation when `more` is added to a fixed journal. In that
    /// journal, client 1 finishes a scheduled run at time 20, and client 2 repeats the run at time
    /// 50.
    fn is_wrong(more: &str) -> bool {
        let events = read(&format!(
            "10 1.j began job:0@7\n20 1.j finished job:0@7\n50 2.j began job:0@7\n{more}"
        ));
        let mut excuses = Excuses::default();
        let violations = check(&events, &Failed::of(&events), &mut excuses);
        assert_eq!(
            violations.len() + excuses.total(),
            1,
            "a repeat is wrong, or is counted"
        );
        !violations.is_empty()
    }

    #[test]
    fn repeating_a_finished_run_is_a_violation() {
        assert!(is_wrong("") && is_wrong(SAVED));
    }

    #[test]
    fn retrying_an_unfinished_run_or_starting_the_next_one_is_allowed() {
        let events = read(
            "10 1.j began job:0@7\n20 2.j began job:0@7\n30 2.j finished job:0@7\n40 3.j began job:0@8\n",
        );
        assert_eq!(
            check(&events, &Failed::default(), &mut Excuses::default()),
            []
        );
    }

    #[test]
    fn a_run_may_repeat_if_a_client_fault_kept_its_outcome_from_being_saved() {
        assert!(!is_wrong("25 - broken 1 25 26\n"));
        assert!(is_wrong("25 - broken 2 25 26\n"));
        assert!(is_wrong(&format!("{SAVED}25 - broken 1 25 26\n")));
    }

    #[test]
    fn a_run_may_repeat_after_a_stall_that_is_long_enough_to_expire_the_lease() {
        let is_wrong = |millis: u64| {
            let events = read(&format!(
                "10 1.j began job:0@7\n20 1.j finished job:0@7\n900000000 2.j began job:0@7\n\
                 30 - stall 30 {millis}000000\n"
            ));
            !check(&events, &Failed::of(&events), &mut Excuses::default()).is_empty()
        };
        assert!(is_wrong(60) && !is_wrong(600));
    }

    #[test]
    fn a_run_may_repeat_if_the_store_lost_its_lock_or_its_outcome() {
        let after =
            |at: u64, why: &str| is_wrong(&format!("{SAVED}{at} - lost {at} {at} {at} * {why}\n"));
        assert!(!after(40, "flush") && !after(15, STEP));
        assert!(after(40, STEP) && after(60, "flush"));
        assert!(!after(25, "failover") && after(40, "failover"));
    }
}
