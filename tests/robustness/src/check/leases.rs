//! Checks that the lock of a running function is in the store, and doesn't expire there before the
//! lease's deadline. This finds an unsafe lease even if no second holder takes the lock.
//!
//! The check reads the log of holders, and the journal's `call`, `grant`, `believes`, `looked`,
//! `stands`, `lost` and `broken` lines.
//!
//! # Rules
//!
//! The rules apply to each snapshot of the store that was taken while a holder was working. The
//! snapshot must have been requested after the holder started, and received at least [`ONE_STEP`]
//! before the holder's last step.
//!
//! 1. The snapshot contains the holder's lock. We look for an entry for the key with the holder's
//!    token, and fall back to any entry for the key that the holder's client owns.
//! 2. That entry doesn't expire before the holder's lease deadline, with a tolerance of
//!    [`ROUNDING`]. Only deadlines that the holder saw before the snapshot was requested are
//!    compared.
//!
//! # Tolerated case
//!
//! A broken rule is tolerated if the store may have lost the key between the lock request and the
//! snapshot, and the holder may not have noticed yet. The holder must notice by `Loss::ends`, which
//! is normally the time of its next renewal. If the lock isn't renewed, or another fault may delay
//! the renewal, the holder has a full ttl to notice. Unlike the `exclusion` check, this one accepts
//! any kind of data loss.
//!
//! # Blind spots
//!
//! The test can only take snapshots of a single Redis server or of PostgreSQL, so the check does
//! nothing on the other topologies. It can't see what happens between two snapshots, and it skips
//! holders without a `believes` line. Expiry times are measured from the arrival of the snapshot's
//! reply, so a slow reply makes them look later and can hide an early expiry.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Excuses, Promise, Violation, client};
use crate::client::owner;
use crate::history::{Event, Hold, Leased, What};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// The tolerance for expiry times, which the store and the watcher round to milliseconds.
const ROUNDING: Duration = Duration::from_millis(5);

/// The maximum time between a locked function checking its lease and logging its next step of work.
/// A step that takes longer is treated as interrupted, and doesn't count as time spent holding the
/// lock.
const ONE_STEP: Duration = Duration::from_millis(10);

/// A snapshot of the store's locks by key, taken between `sent` and `at`.
struct Snapshot<'a> {
    sent: Timestamp,
    at: Timestamp,
    locks: BTreeMap<&'a str, Vec<StoredLock<'a>>>,
}

/// A lock in a snapshot of the store. A shared lock has one such entry for each holder.
struct StoredLock<'a> {
    token: &'a str,
    owner: &'a str,
    /// An upper bound on the lock's expiry time.
    until: Timestamp,
}

/// Compares each holder with the snapshots of the store that were taken while it held its lock.
/// Returns the first violation for each holder, and the number of comparisons.
pub(super) fn check(
    holds: &[Hold],
    events: &[Event],
    leased: &BTreeMap<&str, Leased>,
    failed: &Failed,
    excuses: &mut Excuses,
) -> (Vec<Violation>, usize) {
    let snapshots = snapshots(events);
    let (mut violations, mut compared) = (Vec::new(), 0);
    for hold in holds {
        let Some(leased) = leased.get(&*hold.token) else {
            continue;
        };
        // Only use the snapshots that must contain the lock. Such a snapshot was requested after
        // the locked function started, and received at least `ONE_STEP` before the function's last
        // logged step. That step proves that the lease was still valid at the time of the snapshot.
        let first = snapshots.partition_point(|snapshot| snapshot.sent < hold.from);
        let during = snapshots[first..]
            .iter()
            .take_while(|snapshot| snapshot.at + ONE_STEP <= hold.to);
        let mut wrong = None;
        let mut is_excused = false;
        for snapshot in during {
            compared += 1;
            wrong = wrong.or_else(|| Some((snapshot.at, broken_rule(snapshot, hold, leased)?)));
            if wrong
                .as_ref()
                .is_some_and(|(at, _)| is_stale(hold, leased, *at, failed))
            {
                wrong = None;
                is_excused = true;
            }
        }
        excuses.add(
            "holders of a lock that the store forgot",
            usize::from(is_excused),
        );
        violations.extend(wrong.map(|(at, what)| {
            let what = format!("{} {what}", hold.token);
            Violation {
                promise: Promise::Leases,
                what,
                key: hold.key.clone(),
                at,
            }
        }));
    }
    (violations, compared)
}

/// Builds the snapshots from the journal. Each consists of a `looked` line, followed by a `stands`
/// line for each lock.
fn snapshots(events: &[Event]) -> Vec<Snapshot<'_>> {
    let mut snapshots: Vec<Snapshot<'_>> = Vec::new();
    for event in events {
        match &event.what {
            What::Snapshot(sent) => snapshots.push(Snapshot {
                sent: *sent,
                at: event.at,
                locks: BTreeMap::new(),
            }),
            What::StoredLock {
                key,
                token,
                owner,
                until,
            } => {
                if let Some(snapshot) = snapshots.last_mut() {
                    snapshot.locks.entry(key).or_default().push(StoredLock {
                        token,
                        owner,
                        until: *until,
                    });
                }
            }
            _ => {}
        }
    }
    snapshots
}

/// Describes the rule that a holder breaks in this snapshot, if any.
fn broken_rule(snapshot: &Snapshot<'_>, hold: &Hold, leased: &Leased) -> Option<String> {
    let owner = owner(client(hold).parse().ok()?);
    let locks = || snapshot.locks.get(&*hold.key).into_iter().flatten();
    let own = locks()
        .find(|lock| lock.token == leased.token)
        .map(|own| own.until);
    let until = own.or_else(|| {
        locks()
            .filter(|lock| lock.owner == owner)
            .map(|lock| lock.until)
            .max()
    });
    let Some(until) = until else {
        let others: Vec<_> = locks().map(|lock| lock.owner).collect();
        return Some(format!(
            "goes on under `{}`, and on the server stands [{}]",
            hold.key,
            others.join(", ")
        ));
    };
    // Ignore the lease deadlines that the holder saw after the snapshot was requested, because they
    // may come from a later renewal.
    let deadline = leased
        .deadlines
        .iter()
        .filter(|(at, _)| *at <= snapshot.sent)
        .map(|(_, until)| *until)
        .max()?;
    let over = deadline.checked_duration_since(until.saturating_add(ROUNDING))?;
    Some(format!(
        "believes in its lease of `{}` for {over:?} longer than the server keeps it",
        hold.key
    ))
}

/// Returns whether the store may have lost the holder's lock by `at`, and the holder may not have
/// noticed yet.
fn is_stale(hold: &Hold, leased: &Leased, at: Timestamp, failed: &Failed) -> bool {
    let mut losses = failed.losses_between(&hold.key, leased.since.min(hold.from), at);
    losses.any(|loss| at <= loss.ends(client(hold), leased.is_renewed, failed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{holds, leased, read};

    /// Returns whether the check finds a violation when client 7 holds a lock from 10 to 100 ms,
    /// with a lease deadline at 800 ms. `seen` contains additional journal lines: the locks in a
    /// snapshot taken at 40 ms, and any data losses.
    fn is_wrong(seen: &str) -> bool {
        let holders = "10000000 start 7.1/1 x k\n100000000 step 7.1/1 x k\n";
        let begin = "10000000 7.1 grant 7.1/1 1\n10000001 7.1 believes t 800000000\n40000000 - looked 30000000\n";
        let events = read(&format!("{begin}{seen}"));
        !check(
            &holds(holders),
            &events,
            &leased(&events),
            &Failed::of(&events),
            &mut Excuses::default(),
        )
        .0
        .is_empty()
    }

    #[test]
    fn a_lease_must_not_outlive_the_stored_lock() {
        assert!(!is_wrong("40000000 - stands k t client-7 800000000\n"));
        assert!(is_wrong("40000000 - stands k t client-7 790000000\n"));
    }

    #[test]
    fn a_stored_lock_with_another_token_is_accepted_if_the_same_client_owns_it() {
        assert!(!is_wrong("40000000 - stands k u client-7 800000000\n"));
        assert!(is_wrong("40000000 - stands k u client-7 790000000\n"));
    }

    #[test]
    fn a_stored_lock_is_matched_by_token_before_falling_back_to_its_owner() {
        let other = "40000000 - stands k u client-7 900000000\n";
        assert!(is_wrong(&format!(
            "{other}40000000 - stands k t client-7 790000000\n"
        )));
        assert!(!is_wrong(&format!(
            "{other}40000000 - stands k t client-7 800000000\n"
        )));
    }

    #[test]
    fn running_without_a_lock_is_a_violation_unless_the_store_lost_data() {
        assert!(is_wrong(""));
        assert!(is_wrong("40000000 - stands k u client-8 900000000\n"));
        assert!(!is_wrong(
            "20000000 - lost 20000000 21000000 21000000 * flush\n"
        ));
        // The missing lock is still a violation if the store lost data before the request, or after
        // the snapshot.
        assert!(is_wrong("2000000 - lost 2000000 3000000 3000000 * flush\n"));
        assert!(is_wrong(
            "50000000 - lost 50000000 51000000 51000000 * flush\n"
        ));
    }

    #[test]
    fn snapshots_taken_before_or_after_the_holders_work_are_ignored() {
        let holders = "10000000 start 7.1/1 x k\n100000000 step 7.1/1 x k\n";
        let events = read(
            "10 7.1 grant 7.1/1 1\n11 7.1 believes t 800000000\n40 - looked 9\n95000000 - looked 94000000\n",
        );
        let (violations, compared) = check(
            &holds(holders),
            &events,
            &leased(&events),
            &Failed::of(&events),
            &mut Excuses::default(),
        );
        assert!(violations.is_empty() && compared == 0);
    }
}
