//! Checks `idempotent`: once a key's result is saved, the function doesn't run again, no other
//! result is saved, and all callers get the saved one.
//!
//! The check reads the log of holders, and the journal's `call`, `grant`, `believes`, `saved`,
//! `settled`, `got` and `lost` lines. An order's result is the token under which it was computed,
//! so each result identifies its run.
//!
//! # Rule
//!
//! A result is known to be saved after its `saved` line, or once a caller in another process has
//! received it. From then on, no run with another token may begin, and no other result may be saved
//! or returned. Before that, the function may run any number of times.
//!
//! # Tolerated cases
//!
//! - **The other run was overtaken**: it had lost its lock before the result was saved. It may
//!   still begin, or return its result within its own process, but must not save it. A run is
//!   overtaken if the store lost data between the run's lock request and the save, or if the run's
//!   lease expired before the save. If the lease expired, the result may only be returned to other
//!   calls in the same process that began before the run's `settled` line.
//! - **The store may have lost the result** (`Loss::forgets_result`). The loss must overlap the
//!   time from the earlier of the two runs' requests to the event in question. Once a run with a
//!   later request has saved its result, the rule applies to that result. A failover counts only if
//!   the result was saved within the replica's lag.
//!
//! # Blind spots
//!
//! The check misses a save whose reply was lost, until another process receives that result. Runs
//! that share a token through a hand-over count as one run. Charges and the job have no `got`
//! lines, so the check doesn't see what they return.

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
    /// Whether the run's process may still have been trying to save this result when it was
    /// returned. That is the case if it was returned to a call that didn't run the function itself,
    /// and that began before the run's `settled` line.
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

/// Returns the number of keys with a saved result, and the first violation of each key.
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

/// Returns whether the run that `act` belongs to had lost its lock before `saved`, because the
/// store lost data or the lease expired. That run can't have saved its result, so only its own
/// process may return the result.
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

    /// Worker 1.5 runs the function starting at 900 ms, and its result is saved at 950 ms. Returns
    /// whether the additional lines cause a violation.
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

    /// Returns the journal and the holder log for a second run, which worker 2.5 requests and
    /// begins at `at`.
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
    fn a_run_that_saved_nothing_may_be_followed_by_another() {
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
    fn after_a_lease_expires_its_result_may_be_shared_only_within_the_process() {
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
