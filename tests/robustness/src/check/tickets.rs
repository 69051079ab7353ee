//! Checks that a suspended lock's ticket can be used at most once. This module also provides the
//! `exclusion` check with the periods in which locks were suspended.
//!
//! The check reads the journal's `suspended`, `resumes`, `resumed` and `lost` lines. These lines
//! identify a ticket by the token of its lock.
//!
//! # Rule
//!
//! A ticket has at most one `resumed` line.
//!
//! # Tolerated case
//!
//! A ticket may work a second time if the store may have lost its record of the previous use
//! (`Loss::forgets_result`). The data loss must have happened between the first attempt to use the
//! ticket and its repeated use. A clock jump doesn't count as such a loss, and neither does a
//! failover in which `replica_acks` covers all replicas.
//!
//! # Blind spots
//!
//! The check doesn't notice if a valid ticket is rejected, as long as some tickets work. A suspended
//! lock is checked only until the first attempt to resume it, because even a failed attempt may
//! release it.

use std::collections::BTreeMap;
use std::time::Duration;

use harness::holders::Kind;

use super::{Excuses, Promise, Violation};
use crate::client::ttl;
use crate::history::{Event, Hold, Leased, What};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// How early a suspended lock may expire because of rounding and clock drift.
const DRIFT: Duration = Duration::from_millis(10);

pub(super) fn check(events: &[Event], failed: &Failed, excuses: &mut Excuses) -> Vec<Violation> {
    let attempts = first_attempts(events);
    let mut uses: BTreeMap<&str, &Event> = BTreeMap::new();
    let mut violations = Vec::new();
    for event in events {
        let What::Resumed { key, token } = &event.what else {
            continue;
        };
        let Some(previous) = uses.insert(token, event) else {
            continue;
        };

        let since = attempts.get(&**token).copied().unwrap_or(previous.at);
        let mut losses = failed.losses_between(key, since, event.at);
        if losses.any(|loss| loss.forgets_result(previous.at)) {
            excuses.add("tickets that worked again after a loss", 1);
            continue;
        }

        let (first, second) = (&previous.who, &event.who);
        violations.push(Violation {
            promise: Promise::Tickets,
            what: format!("{first} and {second} have both resumed `{key}` ({token})"),
            key: key.clone(),
            at: event.at,
        });
    }
    violations
}

/// Returns a hold and a lease for each suspended lock. The hold covers the time in which the lock
/// is guaranteed to be held. It starts when `suspend` returns, and ends at the first attempt to
/// resume the lock or at the lock's earliest possible expiry, whichever comes first.
pub(super) fn suspensions(events: &[Event]) -> Vec<(Hold, Leased)> {
    let attempts = first_attempts(events);
    let suspension = |event: &Event| {
        let What::Suspended { key, token, sent } = &event.what else {
            return None;
        };
        let expiry = (*sent + ttl()).saturating_sub(DRIFT);
        let to = attempts.get(&**token).map_or(expiry, |at| expiry.min(*at));

        let hold = Hold {
            token: format!("{}/suspended/{token}", event.who),
            kind: Kind::Exclusive,
            key: key.clone(),
            from: event.at,
            to,
            steps: 0,
            interrupted: 0,
        };
        let lease = Leased {
            since: *sent,
            token: token.clone(),
            is_renewed: false,
            deadlines: vec![(event.at, expiry)],
        };

        // Skip the suspension if the reply to `suspend` came so late that the lock may already have
        // expired.
        (hold.from < hold.to).then_some((hold, lease))
    };
    events.iter().filter_map(suspension).collect()
}

/// Returns the timestamp of each ticket's first `resumes` line.
fn first_attempts(events: &[Event]) -> BTreeMap<&str, Timestamp> {
    let mut attempts = BTreeMap::new();
    for event in events {
        if let What::Resumes(token) = &event.what {
            attempts.entry(&**token).or_insert(event.at);
        }
    }
    attempts
}

#[cfg(test)]
mod tests {
    use crate::check::{Promise, check};
    use crate::loss::{CONFIRMED_FAILOVER, FAILOVER, STEP};

    const SUSPENDED: &str = "1 0.s call Suspended 1\n10 0.s suspended x:1 t 5\n11 0.s done ok\n";

    fn broken(journal: &str, holders: &str) -> Vec<Promise> {
        let violations = check(&format!("{SUSPENDED}{journal}"), holders).violations;
        violations.iter().map(|found| found.promise).collect()
    }

    #[test]
    fn a_ticket_may_work_twice_only_if_the_store_lost_the_record_of_its_first_use() {
        let twice =
            "20 1.r resumes t\n30 1.r resumed x:1 t\n60 2.r resumes t\n70 2.r resumed x:1 t\n";
        let after =
            |from: u32, why| broken(&format!("{twice}50 - lost {from} 50 50 * {why}\n"), "");

        assert_eq!(broken(twice, ""), [Promise::Tickets]);
        assert_eq!(after(25, FAILOVER), []);
        for (from, why) in [(35, FAILOVER), (25, CONFIRMED_FAILOVER), (25, STEP)] {
            assert_eq!(after(from, why), [Promise::Tickets], "{why}");
        }
    }

    /// A suspension ends when the lock is resumed, when the store loses it, or when it expires.
    #[test]
    fn a_suspended_lock_excludes_other_holders_until_the_suspension_ends() {
        let other = |at: u64| format!("{at} start 1.1/a x x:1\n");
        assert_eq!(broken("", &other(30)), [Promise::Exclusion]);
        assert_eq!(broken("20 2.r resumes t\n", &other(30)), []);
        assert_eq!(broken("20 - lost 15 20 20 * flush\n", &other(30)), []);
        assert_eq!(broken("", &other(900_000_000)), []);
    }

    /// A lock is only treated as suspended if its caller received a ticket. The `other` lock has no
    /// ticket, so it is reported earlier.
    #[test]
    fn a_suspended_lock_still_held_after_its_deadline_is_a_violation() {
        let seen = |token: &str, millis: u64| {
            let at = millis * 1_000_000;
            let activity = format!("{at} 0.1 call Tried 3\n");
            let snapshot = format!("{at} - looked {at}\n{at} - stands x:1 {token} client-0 0\n");
            broken(&format!("{activity}{snapshot}"), "")
        };
        assert_eq!(seen("t", 700), []);
        assert_eq!(seen("other", 700), [Promise::Left]);
        assert_eq!(seen("t", 1_300), [Promise::Left]);
    }
}
