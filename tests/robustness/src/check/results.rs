//! Checks `idempotent`: once a key's result is saved, the function doesn't run again, no other
//! result is saved, and all callers get the saved one.
//!
//! The check reads the log of holders, and the journal's `call`, `grant`, `believes`, `saved`,
//! `settled`, `got` and `lost` lines. The test function returns its lock's token as its result, so
//! each result identifies the run that produced it.
//!
//! # Rule
//!
//! A result is known to be saved after its `saved` line, or once a caller in another process has
//! received it. From then on, no run with another token may begin, and no other result may be saved
//! or returned. Before that, the function may run any number of times.
//!
//! # Tolerated cases
//!
//! - **The other run was overtaken**, meaning that it lost its lock before the result was saved.
//!   This happens if the store loses data between the run's lock request and the save, or if the
//!   run's lease expires before the save. An overtaken run may still begin, and may return its own
//!   result within its process, but must not save that result. After a lease expiry, the result may
//!   only go to other calls in that process that began before the run's `settled` line.
//! - **The store may have lost the result** (`Loss::forgets_result`). The loss must have happened
//!   between the earlier of the two runs' lock requests and the event that breaks the rule. Once a
//!   run that requested its lock later saves a result, that result replaces the lost one for the
//!   rest of the check. A failover only counts if the result was saved too recently to have been
//!   replicated.
//!
//! # Blind spots
//!
//! If the store saves a result but its reply is lost, the check doesn't know about the save until
//! another process receives that result. When a lock is handed over within a process, the runs
//! share a token and are treated as a single run. Charges and the job have no `got` lines, so the
//! check doesn't see what they return.

use std::collections::BTreeMap;

use super::{Excuses, Promise, Violation, worker};
use crate::history::{Event, Hold, Leased, What};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// Something that happened to a key: a run began, or its result was saved or returned.
struct RunEvent<'a> {
    at: Timestamp,
    /// The token of the run.
    token: &'a str,
    /// How this event is described in a violation.
    what: &'static str,
    /// Whether this event proves that the run's result was saved.
    is_saved: bool,
    /// Whether this result was returned while its process may still have been trying to save it.
    /// This is true if the call that received the result didn't run the function itself, and began
    /// before the run's `settled` line.
    is_pending: bool,
}

/// One run of the function.
struct Run<'a> {
    worker: &'a str,
    /// When the run's lock was requested.
    since: Timestamp,
    /// When the run first recorded its lease deadline in the journal.
    began: Timestamp,
    /// The latest lease deadline that the run saw.
    until: Timestamp,
}

/// Returns the number of keys with a saved result, and the first violation for each key.
pub(super) fn check(
    holds: &[Hold],
    events: &[Event],
    leased: &BTreeMap<&str, Leased>,
    failed: &Failed,
    excuses: &mut Excuses,
) -> (usize, Vec<Violation>) {
    let runs = leased.iter().map(|(holder, leased)| {
        let until = leased
            .deadlines
            .iter()
            .map(|(_, until)| *until)
            .max()
            .unwrap_or(Timestamp::MAX);
        let began = leased
            .deadlines
            .first()
            .map_or(Timestamp::ZERO, |(at, _)| *at);
        let run = Run {
            worker: worker(holder),
            since: leased.since,
            began,
            until,
        };
        (&*leased.token, run)
    });
    let runs: BTreeMap<&str, Run<'_>> = runs.collect();
    let acts = acts(holds, events, leased, &runs);
    let saved = acts
        .values()
        .filter(|acts| acts.iter().any(|act| act.is_saved))
        .count();
    let wrong = acts
        .iter()
        .filter_map(|(key, acts)| wrong(key, acts, &runs, failed, excuses));
    (saved, wrong.collect())
}

/// Returns the events of each key that has a `saved` or `got` line, in chronological order.
fn acts<'a>(
    holds: &'a [Hold],
    events: &'a [Event],
    leased: &'a BTreeMap<&str, Leased>,
    runs: &BTreeMap<&str, Run<'_>>,
) -> BTreeMap<&'a str, Vec<RunEvent<'a>>> {
    let mut all: BTreeMap<&str, Vec<RunEvent<'_>>> = BTreeMap::new();
    // When each worker's current call began, and when each run stopped trying to save its result.
    let (mut called, mut settled) = (
        BTreeMap::<&str, Timestamp>::new(),
        BTreeMap::<&str, Timestamp>::new(),
    );
    for event in events {
        let (key, token, what, is_saved, is_pending) = match &event.what {
            What::Call(_) => {
                called.insert(&event.who, event.at);
                continue;
            }
            // Ignore a release that happened before the function began, because it is unrelated to
            // the function's result.
            What::Settled { token }
                if runs.get(&**token).is_some_and(|run| run.began < event.at) =>
            {
                settled.entry(token).or_insert(event.at);
                continue;
            }
            What::Saved { key, token } => (key, token, "was saved", true, false),
            What::Got { key, token } => {
                let (run, called) = (
                    runs.get(&**token),
                    called.get(&*event.who).copied().unwrap_or_default(),
                );
                let is_own = run.is_some_and(|run| run.worker == event.who && called < run.began);
                let is_pending = !is_own && settled.get(&**token).is_none_or(|at| called <= *at);
                // Only a result that reaches another process is known to be saved, because callers
                // in the same process can receive it before it is saved.
                let is_shared = run.is_none_or(|run| process(run.worker) == process(&event.who));
                (key, token, "was returned", !is_shared, is_pending)
            }
            _ => continue,
        };
        all.entry(key).or_default().push(RunEvent {
            at: event.at,
            token,
            what,
            is_saved,
            is_pending,
        });
    }
    for hold in holds {
        if let (Some(acts), Some(leased)) = (all.get_mut(&*hold.key), leased.get(&*hold.token)) {
            acts.push(RunEvent {
                at: hold.from,
                token: &leased.token,
                what: "began",
                is_saved: false,
                is_pending: false,
            });
        }
    }
    for acts in all.values_mut() {
        acts.sort_by_key(|act| act.at);
    }
    all
}

/// Returns the ID of the client that a worker belongs to.
fn process(worker: &str) -> &str {
    worker.split('.').next().unwrap_or(worker)
}

/// Returns the first violation among a key's events, and counts the tolerated cases that precede
/// it.
fn wrong(
    key: &str,
    acts: &[RunEvent<'_>],
    runs: &BTreeMap<&str, Run<'_>>,
    failed: &Failed,
    excuses: &mut Excuses,
) -> Option<Violation> {
    let since = |act: &RunEvent<'_>| runs.get(act.token).map_or(Timestamp::ZERO, |run| run.since);
    let mut saved: Option<&RunEvent<'_>> = None;
    for act in acts {
        if let Some(saved) = saved.filter(|saved| saved.token != act.token) {
            // Look for a data loss since the earlier of the two lock requests, because either run
            // may have saved its result first and then lost it.
            let mut losses = failed.losses_between(key, since(saved).min(since(act)), act.at);
            if is_overtaken(key, act, saved, runs, failed) {
                excuses.add("runs or results of an overtaken call", 1);
            } else if losses.any(|loss| loss.forgets_result(saved.at)) {
                excuses.add("runs or results after the store forgot a result", 1);
            } else {
                let what = format!(
                    "run {} of `{key}` {}, after the result of {} was saved",
                    act.token, act.what, saved.token
                );
                return Some(Violation {
                    promise: Promise::Results,
                    what,
                    key: key.to_owned(),
                    at: act.at,
                });
            }
        }
        // Keep the result of the newer run, because an older run's journal line may be written
        // late.
        if act.is_saved && saved.is_none_or(|saved| since(saved) <= since(act)) {
            saved = Some(act);
        }
    }
    None
}

/// Returns whether the run that produced `act` had already lost its lock when the `saved` event
/// happened, through data loss or lease expiry. Such a run can't have saved its result, so only its
/// own process may return that result.
fn is_overtaken(
    key: &str,
    act: &RunEvent<'_>,
    saved: &RunEvent<'_>,
    runs: &BTreeMap<&str, Run<'_>>,
    failed: &Failed,
) -> bool {
    let is_forgotten = |run: &Run<'_>| {
        failed
            .losses_between(key, run.since, saved.at)
            .next()
            .is_some()
    };
    let is_expired = |run: &Run<'_>| act.is_pending && run.until < saved.at;
    !act.is_saved
        && runs
            .get(act.token)
            .is_some_and(|run| is_forgotten(run) || is_expired(run))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{holds, leased, read};

    /// Returns whether the check finds a violation when `journal` and `holders` are added to a
    /// fixed history. In that history, worker 1.5 starts running the function at 900 ms, and its
    /// result is saved at 950 ms.
    fn is_wrong(journal: &str, holders: &str) -> bool {
        let run = "900000000 1.5 grant 1.5/a -\n900000001 1.5 believes a 1690000000\n950000000 1 saved k a\n";
        let events = read(&format!("{run}{journal}"));
        let holds = holds(&format!("900000000 start 1.5/a x k\n{holders}"));
        let (saved, violations) = check(
            &holds,
            &events,
            &leased(&events),
            &Failed::of(&events),
            &mut Excuses::default(),
        );
        assert_eq!(saved, 1);
        !violations.is_empty()
    }

    /// Redis was down for longer than the ttl, so the result arrived too late to be saved.
    #[test]
    fn a_result_returned_only_within_its_process_does_not_count_as_saved() {
        let (journal, holders) = again(2_000_000_000);
        let journal = |caller: &str| {
            format!(
                "900000000 1.5 grant 1.5/a -\n900000001 1.5 believes a 1690000000\n950000000 {caller} got k a\n{journal}"
            )
        };
        let is_wrong = |caller: &str| {
            let events = read(&journal(caller));
            let holds = holds(&format!("900000000 start 1.5/a x k\n{holders}"));
            !check(
                &holds,
                &events,
                &leased(&events),
                &Failed::of(&events),
                &mut Excuses::default(),
            )
            .1
            .is_empty()
        };
        assert!(!is_wrong("1.5") && !is_wrong("1.6") && is_wrong("2.6"));
    }

    /// Returns the journal and the holder log for a second run, in which worker 2.5 requests the
    /// lock and starts the function at time `at`.
    fn again(at: u64) -> (String, String) {
        let until = at + 790_000_000;
        let journal = format!("{at} 2.5 grant 2.5/b -\n{at} 2.5 believes b {until}\n");
        (journal, format!("{at} start 2.5/b x k\n"))
    }

    #[test]
    fn all_callers_get_the_result_that_was_saved() {
        assert!(!is_wrong(
            "960000000 1.5 got k a\n970000000 2.5 got k a\n",
            ""
        ));
        assert!(is_wrong(
            "960000000 1.5 got k a\n970000000 2.5 got k b\n",
            ""
        ));
    }

    #[test]
    fn running_again_after_a_saved_result_is_a_violation() {
        let (journal, holders) = again(1_000_000_000);
        assert!(is_wrong(&journal, &holders));
    }

    #[test]
    fn the_function_may_run_again_if_no_result_was_saved() {
        let (journal, holders) = again(890_000_000);
        assert!(!is_wrong(
            &format!("{journal}900000000 2.5 got k b\n"),
            &holders
        ));
    }

    /// The server's clock was set forward, so the lock expired early and another call acquired it.
    #[test]
    fn a_run_whose_lock_was_taken_over_may_return_its_own_result() {
        let (journal, holders) = again(890_000_000);
        let after =
            |loss: &str| is_wrong(&format!("{journal}{loss}960000000 2.5 got k b\n"), &holders);
        assert!(after(""));
        assert!(!after(
            "930000000 - lost 930000000 931000000 931000000 * step of the clock\n"
        ));
    }

    /// The store was down for longer than the ttl, so the lease has expired. The process that ran
    /// the function is still trying to save the result.
    #[test]
    fn a_result_from_a_call_whose_lease_expired_may_be_shared_only_within_its_process() {
        let after = |until: u64, caller: &str| {
            let run = format!("100000000 2.5 grant 2.5/b -\n100000000 2.5 believes b {until}\n");
            is_wrong(
                &format!("{run}960000000 {caller} got k b\n"),
                "100000000 start 2.5/b x k\n",
            )
        };
        assert!(
            !after(890_000_000, "2.6") && after(890_000_000, "3.5") && after(990_000_000, "2.6")
        );
    }

    /// The lease of the call that computed the result has expired.
    #[test]
    fn an_unsaved_result_may_be_shared_only_until_the_store_rejects_it() {
        let after = |journal: &str| {
            let run = "90000000 2.5 call pay\n100000000 2.5 grant 2.5/b -\n100000000 2.5 believes b 890000000\n";
            is_wrong(
                &format!("{run}{journal}990000000 2.5 got k b\n"),
                "100000000 start 2.5/b x k\n",
            )
        };
        assert!(after(""), "the run's own call has to fail");
        assert!(!after("960000000 2.5 call pay\n970000000 2 settled b\n"));
        assert!(after("960000000 2 settled b\n970000000 2.5 call pay\n"));
    }

    #[test]
    fn overwriting_a_saved_result_is_a_violation() {
        let (journal, holders) = again(890_000_000);
        assert!(is_wrong(
            &format!("{journal}960000000 2 saved k b\n"),
            &holders
        ));
    }

    #[test]
    fn the_function_may_run_again_after_its_result_is_lost() {
        let (journal, holders) = again(1_000_000_000);
        let with = |loss: &str| is_wrong(&format!("{journal}980000000 - lost {loss}\n"), &holders);
        assert!(!with("980000000 981000000 981000000 * flush"));
        assert!(with("980000000 981000000 981000000 * step of the clock"));
        assert!(with(
            "980000000 981000000 981000000 * back with what was saved"
        ));
        assert!(!with(
            "940000000 981000000 981000000 * back with what was saved"
        ));
        assert!(with("960000000 981000000 981000000 * failover"));
        assert!(!with("940000000 981000000 981000000 * failover"));
    }
}
