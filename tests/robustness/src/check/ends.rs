//! Checks that no call loses its lock without cause. For example, one failed renewal must not end a
//! lease that is still valid.
//!
//! The check reads the journal's `call`, `grant`, `believes`, `done` and `lost` lines.
//!
//! # Rule
//!
//! A call must not fail with `LockError::Lost` more than [`SLACK`] before the last lease deadline
//! that its function saw. The rule doesn't apply to a `Bounded` call that fails with `HeldTooLong`,
//! because `max_hold` is meant to stop it.
//!
//! # Tolerated case
//!
//! A call may fail before its deadline if the store lost the lock and told the client so. The
//! error's reason must be `Gone`, and the store must have lost data during the call. If the call
//! took over a lock that was requested earlier, any data loss since that request also counts. It
//! doesn't matter what caused the loss, or which keys it affected.
//!
//! # Blind spots
//!
//! The check accepts any call whose function never recorded a lease deadline in a `believes` line.
//! It also won't notice if a lease expires because the client never sent its renewals, and it
//! doesn't verify that a call that fails with `HeldTooLong` has really exceeded `max_hold`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Excuses, Promise, Violation};
use crate::history::{Event, What, since};
use crate::loss::Failed;
use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// If a call fails with `LockError::Lost` at most this long before its lease deadline, the lease is
/// treated as expired. This allows for a busy machine.
const SLACK: Duration = Duration::from_millis(50);

/// A worker's latest call.
struct Call<'a> {
    /// The call, as `<function> <number>`.
    what: &'a str,
    /// The key from the call's latest `grant` line. If there is a violation, the report shows the
    /// timeline of this key.
    key: &'a str,
    /// When the call started, or when its lock was requested if that was earlier. An earlier call
    /// may have requested the lock and handed it over.
    since: Timestamp,
    /// The last lease deadline that the call's function saw, or zero if it saw none.
    until: Timestamp,
}

/// Checks each call that ended with `LockError::Lost`. Returns the number of these calls, and the
/// violations.
pub(super) fn check(
    events: &[Event],
    failed: &Failed,
    excuses: &mut Excuses,
) -> (usize, Vec<Violation>) {
    let mut calls: BTreeMap<&str, Call<'_>> = BTreeMap::new();
    let (mut count, mut violations) = (0, Vec::new());
    for event in events {
        match &event.what {
            What::Call(what) => drop(calls.insert(
                &event.who,
                Call {
                    since: event.at,
                    what,
                    key: "",
                    until: Timestamp::ZERO,
                },
            )),
            What::Grant { holder, .. } => {
                if let Some(call) = calls.get_mut(&*event.who) {
                    call.key = holder.rsplit('/').next().unwrap_or_default();
                }
            }
            What::Deadline { until, .. } => {
                if let Some(call) = calls.get_mut(&*event.who) {
                    (call.since, call.until) = (call.since.min(since(*until)), *until);
                }
            }
            What::Done(how) if how.starts_with("lost ") => {
                count += 1;
                let Some(call) = calls.remove(&*event.who) else {
                    continue;
                };
                if how == "lost HeldTooLong" && call.what.starts_with("Bounded ") {
                    continue;
                }
                let is_gone = how == "lost Gone";
                let is_forgotten = failed
                    .losses
                    .iter()
                    .any(|loss| loss.from <= event.at && call.since <= loss.to);
                if event.at + scaled(SLACK) >= call.until {
                    continue;
                }
                if is_gone && is_forgotten {
                    excuses.add("leases that ended early after the store forgot a lock", 1);
                } else {
                    let left = call.until - event.at;
                    let what = format!(
                        "{} ended as {how} {left:?} before its lease ({})",
                        event.who, call.what
                    );
                    violations.push(Violation {
                        promise: Promise::Ends,
                        what,
                        key: call.key.to_owned(),
                        at: event.at,
                    });
                }
            }
            _ => {}
        }
    }
    (count, violations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;

    fn is_wrong(end: &str) -> bool {
        let events = read(&format!(
            "10 0.1 call Tried 1\n20 0.1 believes t 500000000\n{end}\n"
        ));
        !check(&events, &Failed::of(&events), &mut Excuses::default())
            .1
            .is_empty()
    }

    #[test]
    fn losing_a_lock_before_its_deadline_is_a_violation() {
        assert!(is_wrong("400 0.1 done lost Gone"));
        assert!(is_wrong("400 0.1 done lost Expired"));
        assert!(!is_wrong("510000000 0.1 done lost Expired"));
        assert!(!is_wrong("400 0.1 done ok"));
        assert!(is_wrong("400 0.1 done lost HeldTooLong"));
    }

    #[test]
    fn data_loss_explains_an_early_gone_error_but_not_an_early_expired_error() {
        assert!(!is_wrong(
            "300 - lost 300 310 310 * flush\n400 0.1 done lost Gone"
        ));
        assert!(is_wrong(
            "300 - lost 300 310 310 * flush\n400 0.1 done lost Expired"
        ));
        // The early failure is still a violation if the store lost data before the call started and
        // before its lock was requested.
        let late = "900000000 0.1 call Tried 1\n900000010 0.1 believes t 1695000000\n900000020 0.1 done lost Gone\n";
        let events = read(&format!("5 - lost 5 6 6 * flush\n{late}"));
        assert_ne!(
            check(&events, &Failed::of(&events), &mut Excuses::default()).1,
            []
        );
    }

    #[test]
    fn a_call_with_max_hold_may_fail_before_its_lease_expires() {
        let events = read(
            "10 0.1 call Bounded 1\n20 0.1 believes t 500000000\n400 0.1 done lost HeldTooLong\n",
        );
        assert_eq!(
            check(&events, &Failed::of(&events), &mut Excuses::default()).1,
            []
        );
    }

    #[test]
    fn a_call_may_fail_early_if_it_is_handed_an_already_lost_lock() {
        let events = read(
            "900000010 0.1 call Tried 1\n900000020 0.1 believes t 1500000000\n900000000 - lost 900000000 900000001 900000001 * flush\n900000040 0.1 done lost Gone\n",
        );
        assert_eq!(
            check(&events, &Failed::of(&events), &mut Excuses::default()).1,
            []
        );
    }
}
