//! Checks mutual exclusion: at any time, a key is held by a single exclusive holder, by readers
//! only, or by no more holders than it has permits.
//!
//! The check reads the log of holders, and the journal's `call`, `grant`, `believes`, `acquired`,
//! `lost` and `broken` lines.
//!
//! # Rule
//!
//! A *hold* lasts from the start of a locked function to the last step of work that it logs. When a
//! hold starts, it must be compatible with all holds of its key that are still in progress. A
//! suspended lock is treated as an exclusive hold that is never renewed. `tickets::suspensions`
//! calculates how long that hold lasts.
//!
//! # Tolerated case
//!
//! Two holders may overlap if the store has lost the lock of one of them, and that holder hasn't
//! noticed yet. We call such a holder *stale*. A holder is stale if a single data loss that affects
//! its key meets all these conditions:
//!
//! 1. The holder requested its lock before the data loss ended, and the loss began before the other
//!    holder got the lock.
//! 2. There is no proof that the lock survived the loss ([`survives`]).
//! 3. The holder stopped working by [`Loss::ends`]. That is normally the time of its next renewal.
//!    If the lock isn't renewed, or another fault may delay the renewal, the holder has until one
//!    ttl after the loss.
//!
//! The stale holder is usually the one that started first. However, it can be the second one if the
//! store's reply to its lock request was delayed. The same can happen if it re-entered a lock that
//! was already lost, or received such a lock from another call in its process.
//!
//! # Blind spots
//!
//! The check is based only on when the locked functions were running. It misses a lock that was
//! granted twice if the two functions didn't overlap, and it ignores work that was interrupted by a
//! process pause. The `leases` check complements this one by comparing holders with the store's
//! contents.

use std::collections::BTreeMap;
use std::time::Duration;

use harness::holders::Kind;

use super::{Promise, Violation, client, tickets};
use crate::history::{Event, Hold, Leased, What, leased};
use crate::loss::{Failed, Loss};
use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// A period in which a function held a lock, together with its lease.
#[derive(Clone, Copy)]
struct Holder<'a> {
    hold: &'a Hold,
    /// The time at which the lock was requested. If the lease is unknown, this is the time at which
    /// the locked function started.
    since: Timestamp,
    leased: Option<&'a Leased>,
}

/// How long after [`Holder::since`] a confirmed grant stays valid, even if a failover loses all
/// renewals.
///
/// A grant lasts one ttl (800 ms), but `since` may be the time of a later renewal rather than of
/// the original request. Suppose that the store took a third of the ttl to reply, and that the lock
/// was handed over to another call 250 ms later. That leaves about 280 ms, and this constant is set
/// safely below that.
const MIN_GRANT_VALIDITY: Duration = Duration::from_millis(200);

/// How long a Redlock lock may take to reach all servers, measured from the start of the locked
/// function. The lock may initially exist on only a bare majority, until the first renewal sets it
/// on the rest. This value allows one ttl for that renewal to be sent, plus the command timeout for
/// its reply.
const REDLOCK_PROPAGATION: Duration = Duration::from_millis(1_200);

/// Like [`check`], but also treats each suspended lock as held.
pub(super) fn check_with_tickets(
    holds: &[Hold],
    events: &[Event],
    failed: &Failed,
) -> (Vec<Violation>, usize) {
    let suspensions = tickets::suspensions(events);
    let (mut holds, mut leased) = (holds.to_vec(), leased(events));
    for (hold, lease) in &suspensions {
        holds.push(hold.clone());
        leased.insert(&hold.token, lease.clone());
    }

    holds.sort_by_key(|hold| hold.from);
    check(&holds, events, &leased, failed)
}

/// Checks that each holder is compatible with the other holders of its key at the moment it starts.
/// `holds` must be sorted by start time. Returns the violations, and the number of tolerated
/// overlaps.
fn check(
    holds: &[Hold],
    events: &[Event],
    leased: &BTreeMap<&str, Leased>,
    failed: &Failed,
) -> (Vec<Violation>, usize) {
    let mut active: BTreeMap<&str, Vec<Holder<'_>>> = BTreeMap::new();
    let (mut violations, mut excused) = (Vec::new(), 0);
    for hold in holds {
        let leased = leased.get(&*hold.token);
        let holder = Holder {
            hold,
            since: leased.map_or(hold.from, |leased| hold.from.min(leased.since)),
            leased,
        };
        let together = active.entry(&hold.key).or_default();
        together.retain(|before| hold.from <= before.hold.to);
        if !go_together(together, holder) {
            let left: Vec<Holder<'_>> = together
                .iter()
                .filter(|before| !is_stale(before, hold.from, failed))
                .copied()
                .collect();
            // The overlap is also tolerated if it was the new holder whose lock was lost. In that
            // case, the data loss must have begun before any of the remaining holders acquired the
            // lock.
            let first = left
                .iter()
                .map(|before| granted(before, events))
                .min()
                .unwrap_or_default();
            if go_together(&left, holder) || is_stale(&holder, first, failed) {
                excused += 1;
            } else {
                violations.push(violation(&left, hold));
            }
        }
        together.push(holder);
    }
    (violations, excused)
}

/// Returns the time of the last grant of this key to the holder's client before the holder started.
/// That grant may be much older than the holder, if the holder re-entered the lock or received it
/// from another call in its process. Falls back to `holder.since` if the journal has no such grant.
fn granted(holder: &Holder<'_>, events: &[Event]) -> Timestamp {
    let hold = holder.hold;
    let earlier = &events[..events.partition_point(|event| event.at <= hold.from)];
    let is_grant = |event: &&Event| {
        event.who == client(hold) && matches!(&event.what, What::Acquired(key) if *key == hold.key)
    };
    earlier
        .iter()
        .rfind(is_grant)
        .map_or(holder.since, |event| event.at)
}

/// Returns whether `holder` and all of `before` may hold the same key at the same time.
fn go_together(before: &[Holder<'_>], holder: Holder<'_>) -> bool {
    let kinds: Vec<Kind> = before
        .iter()
        .chain([&holder])
        .map(|holder| holder.hold.kind)
        .collect();
    Kind::go_together(&kinds)
}

/// Returns whether the store may have lost the lock of `holder` without that holder noticing. If
/// so, it may overlap with another holder that arrived at `next`. The module docs list the exact
/// conditions.
fn is_stale(holder: &Holder<'_>, next: Timestamp, failed: &Failed) -> bool {
    let hold = holder.hold;
    let is_renewed = holder.leased.is_none_or(|leased| leased.is_renewed);
    let mut losses = failed.losses_between(&hold.key, holder.since, next);
    losses.any(|loss| {
        !survives(holder, next, loss) && hold.to <= loss.ends(client(hold), is_renewed, failed)
    })
}

/// Returns whether the holder's lock is known to have survived `loss` and to be still valid at
/// `next`. This is true in three cases:
///
/// - The new primary had confirmed the grant, and `next` is within [`MIN_GRANT_VALIDITY`] of the
///   request.
/// - The restored snapshot or promoted replica contains all writes from before the loss, and `next`
///   is earlier than a lease deadline that the holder saw before the loss. The server keeps the
///   lock at least until that deadline.
/// - One Redlock server's clock jumped more than [`REDLOCK_PROPAGATION`] after the hold began. By
///   then the lock has reached all the other servers, which still form a majority.
fn survives(holder: &Holder<'_>, next: Timestamp, loss: &Loss) -> bool {
    let is_saved = || {
        let before = |(at, until): &(Timestamp, Timestamp)| (*at <= loss.from).then_some(*until);
        let until = holder
            .leased
            .and_then(|leased| leased.deadlines.iter().filter_map(before).max());
        until.is_some_and(|until| next < until)
    };
    loss.keeps_grants() && next < holder.since + scaled(MIN_GRANT_VALIDITY)
        || loss.keeps_earlier_writes() && is_saved()
        || loss.is_redlock_step() && loss.from > holder.hold.from + scaled(REDLOCK_PROPAGATION)
}

fn violation(before: &[Holder<'_>], hold: &Hold) -> Violation {
    let names: Vec<_> = before
        .iter()
        .map(|before| format!("{} ({})", before.hold.token, before.hold.kind))
        .collect();
    let until = before
        .iter()
        .map(|before| before.hold.to)
        .max()
        .unwrap_or_default()
        .min(hold.to);
    let time = until.saturating_duration_since(hold.from);
    let what = format!(
        "{} ({}) held `{}` beside {} for {time:?}",
        hold.token,
        hold.kind,
        hold.key,
        names.join(" and ")
    );
    Violation {
        promise: Promise::Exclusion,
        what,
        key: hold.key.clone(),
        at: hold.from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{holds, read};
    use crate::loss::{CONFIRMED_FAILOVER, SAVED, STEP_OF_ONE};

    fn checked(log: &[(u64, &str)], losses: &[(u64, u64)]) -> (usize, usize) {
        checked_after("", log, losses)
    }

    fn checked_after(why: &str, log: &[(u64, &str)], losses: &[(u64, u64)]) -> (usize, usize) {
        let (log, losses) = (in_nanos(log), losses_of(why, losses));
        let holds = holds(&log);
        // Each lock was requested 10 ms before its function started.
        let leased = |hold: &Hold| {
            let since = hold.from.saturating_sub(Duration::from_millis(10));
            Leased {
                since,
                token: String::new(),
                is_renewed: true,
                deadlines: vec![(hold.from, since + Duration::from_millis(790))],
            }
        };
        let leased = holds
            .iter()
            .map(|hold| (&*hold.token, leased(hold)))
            .collect();
        let (violations, excused) = check(
            &holds,
            &[],
            &leased,
            &Failed {
                losses,
                ..Failed::default()
            },
        );
        (violations.len(), excused)
    }

    fn in_nanos(log: &[(u64, &str)]) -> String {
        let lines: Vec<_> = log
            .iter()
            .map(|(at, rest)| format!("{} {rest}", Timestamp::from_millis(*at)))
            .collect();
        lines.join("\n")
    }

    fn losses_of(why: &str, losses: &[(u64, u64)]) -> Vec<Loss> {
        let loss = |&(from, to): &(u64, u64)| {
            let (from, to) = (Timestamp::from_millis(from), Timestamp::from_millis(to));
            Loss {
                why: why.to_owned(),
                from,
                to,
                back: to,
                keys: Vec::new(),
            }
        };
        losses.iter().map(loss).collect()
    }

    const OVERLAP: [(u64, &str); 4] = [
        (100, "start a x k"),
        (300, "start b x k"),
        (400, "step a x k"),
        (500, "step b x k"),
    ];

    #[test]
    fn overlapping_holders_are_a_violation() {
        assert_eq!(checked(&OVERLAP, &[]), (1, 0));
    }

    #[test]
    fn two_holders_may_overlap_if_the_store_lost_data_between_their_grants() {
        assert_eq!(checked(&OVERLAP, &[(200, 210)]), (0, 1));
    }

    #[test]
    fn a_failover_with_replica_acks_may_lose_renewals_but_not_grants() {
        let log = |next| {
            let begins = [(100, "start a x k"), (next, "start b x k")];
            [
                begins[0],
                begins[1],
                (600, "step a x k"),
                (600, "step b x k"),
            ]
        };
        assert_eq!(
            checked_after(CONFIRMED_FAILOVER, &log(250), &[(200, 210)]),
            (1, 0)
        );
        assert_eq!(
            checked_after(CONFIRMED_FAILOVER, &log(550), &[(200, 210)]),
            (0, 1)
        );
    }

    /// The store loses the lock after it was requested, but before the locked function starts.
    #[test]
    fn data_loss_just_after_a_lock_request_can_explain_an_overlap() {
        assert_eq!(checked(&OVERLAP, &[(89, 89)]), (1, 0));
        assert_eq!(checked(&OVERLAP, &[(95, 95)]), (0, 1));
    }

    #[test]
    fn a_clock_jump_on_one_redlock_server_affects_only_recently_acquired_locks() {
        let log = |begin| {
            [
                (begin, "start a x k"),
                (1_900, "start b x k"),
                (2_000, "step a x k"),
                (2_000, "step b x k"),
            ]
        };
        assert_eq!(
            checked_after(STEP_OF_ONE, &log(1_700), &[(1_850, 1_850)]),
            (0, 1)
        );
        assert_eq!(
            checked_after(STEP_OF_ONE, &log(600), &[(1_850, 1_850)]),
            (1, 0)
        );
    }

    #[test]
    fn data_loss_before_or_after_both_acquisitions_does_not_explain_an_overlap() {
        assert_eq!(checked(&OVERLAP, &[(50, 60)]), (1, 0));
        assert_eq!(checked(&OVERLAP, &[(350, 360)]), (1, 0));
    }

    #[test]
    fn a_holder_that_lost_its_lock_must_stop_before_its_lease_expires() {
        let log = [
            (100, "start a x k"),
            (300, "start b x k"),
            (1_200, "step a x k"),
            (1_300, "step b x k"),
        ];
        assert_eq!(checked(&log, &[(200, 210)]), (1, 0));
    }

    #[test]
    fn a_nested_call_that_reenters_a_lost_lock_is_treated_as_a_stale_holder() {
        let log = in_nanos(&[
            (100, "start a.1/1 x k"),
            (220, "step a.1/1 x k"),
            (221, "start b.1/1 x k"),
            (222, "start a.1/2 x k"),
            (300, "step a.1/2 x k"),
            (400, "step b.1/1 x k"),
        ]);
        let holds = holds(&log);
        let found = |since: u64, losses| {
            let lease = |since| Leased {
                since,
                token: String::new(),
                is_renewed: true,
                deadlines: Vec::new(),
            };
            let leased = [("a.1/1", 90), ("a.1/2", since), ("b.1/1", 215)]
                .map(|(who, at)| (who, lease(Timestamp::from_millis(at))));
            let (violations, excused) = check(
                &holds,
                &[],
                &leased.into(),
                &Failed {
                    losses,
                    ..Failed::default()
                },
            );
            (violations.len(), excused)
        };
        assert_eq!(found(90, losses_of("", &[(200, 210)])), (0, 1));
        assert_eq!(found(90, Vec::new()), (1, 0));
        // The nested call's lock was requested after the loss, so the nested call isn't a stale
        // holder.
        assert_eq!(found(212, losses_of("", &[(200, 210)])), (1, 0));
    }

    #[test]
    fn a_lock_restored_from_a_snapshot_excludes_others_until_its_saved_deadline() {
        let log = |next| {
            [
                (100, "start a x k"),
                (next, "start b x k"),
                (next + 1, "step a x k"),
                (next + 1, "step b x k"),
            ]
        };
        assert_eq!(checked_after(SAVED, &log(500), &[(200, 210)]), (1, 0));
        assert_eq!(checked_after(SAVED, &log(500), &[(99, 110)]), (0, 1));
        assert_eq!(checked_after(SAVED, &log(900), &[(200, 300)]), (0, 1));
    }

    #[test]
    fn permits_lost_by_the_store_do_not_count_towards_the_limit() {
        let log = |late| {
            [
                (100, "start a p2 k"),
                (late, "start b p2 k"),
                (300, "start c p2 k"),
                (400, "step a p2 k"),
                (400, "step b p2 k"),
                (400, "step c p2 k"),
            ]
        };
        assert_eq!(checked(&log(110), &[(200, 210)]), (0, 1));
        assert_eq!(checked(&log(110), &[]), (1, 0));
        // `b` started after the loss, so it still occupies a permit. However, two permits are
        // enough for `b` and `c`.
        assert_eq!(checked(&log(250), &[(200, 210)]), (0, 1));
    }

    /// Both holders request their locks before the store loses data. `b` runs for longer than a
    /// stale holder could, so the lost lock must be `a`'s. The overlap is therefore only tolerated
    /// if the store granted the lock to `b` after the data loss.
    #[test]
    fn an_overlap_is_tolerated_only_if_the_valid_lock_was_granted_after_the_data_loss() {
        let violations = |grants: &[(u64, &str)]| {
            let log = [
                (220, "start b x k"),
                (300, "start a x k"),
                (400, "step a x k"),
                (2_000, "step b x k"),
            ];
            let lease = |since| Leased {
                since,
                token: String::new(),
                is_renewed: true,
                deadlines: Vec::new(),
            };
            let leased = [
                ("a", lease(Timestamp::from_millis(90))),
                ("b", lease(Timestamp::from_millis(180))),
            ]
            .into();
            let failed = Failed {
                losses: losses_of("", &[(200, 210)]),
                ..Failed::default()
            };
            check(
                &holds(&in_nanos(&log)),
                &read(&in_nanos(grants)),
                &leased,
                &failed,
            )
            .0
            .len()
        };
        let early = (190, "b acquired k");
        assert_eq!(violations(&[early, (215, "b acquired k")]), 0);
        assert_eq!(
            violations(&[early]),
            1,
            "only its body began after the loss"
        );
        assert_eq!(
            violations(&[
                early,
                (215, "c acquired k"),
                (215, "b acquired j"),
                (230, "b acquired k")
            ]),
            1
        );
    }

    /// Client `a` acquires the lock again after the store has lost data, so that data loss can't
    /// explain why `a` then overlaps with `b`.
    #[test]
    fn an_overlap_is_a_violation_if_both_locks_were_acquired_after_the_data_loss() {
        let log = [
            (100, "start a.1/1 x k"),
            (190, "step a.1/1 x k"),
            (220, "start a.2/2 x k"),
            (300, "start b.1/1 x k"),
            (400, "step a.2/2 x k"),
            (450, "step b.1/1 x k"),
        ];
        assert_eq!(checked(&log, &[(200, 210)]), (1, 0));
    }

    /// A holder whose lock was lost must stop once its next renewal is answered, unless another
    /// fault delays that renewal. The renewal is due after a third of the ttl (267 ms), and its
    /// reply arrives within the command timeout (400 ms).
    #[test]
    fn a_holder_that_lost_its_lock_must_stop_by_its_next_renewal() {
        let log = [
            (100, "start a x k"),
            (300, "start b x k"),
            (1_000, "step a x k"),
            (1_050, "step b x k"),
        ];
        assert_eq!(checked(&log, &[(200, 210)]), (1, 0));
    }
}
