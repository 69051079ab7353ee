//! Checks that a key's fencing tokens increase from one holder to the next.
//!
//! The check reads the log of holders, and the journal's `grant`, `believes`, `lost` and `ahead`
//! lines.
//!
//! # Rule
//!
//! An exclusive holder's fencing token must be higher than the tokens of all holders of the key
//! that had finished before it started. Two holders that belong to the same worker may have equal
//! tokens, because a nested call reuses the token of its outer call.
//!
//! # Tolerated cases
//!
//! - **The later holder is stale.** It requested its lock before a data loss in the store had
//!   ended, and the earlier holder started after that loss began. This can happen when a process
//!   passes a lock from one call to the next without knowing that the store has lost the lock. The
//!   lower token is correct in this case, because it lets a database reject the stale holder's
//!   writes. The stale holder must start within one ttl plus 50 ms of the data loss.
//! - **The store lost a token that was ahead of its clock.** The server then derives the next token
//!   from its clock, so the new token is lower. This case requires three conditions. First, the
//!   clock was ahead at some point before the earlier holder finished. Second, the store lost data
//!   between the earlier holder's lock request and the later holder's start (a clock jump alone
//!   doesn't count). Third, the later holder started before the clock had caught up with the old
//!   tokens (`Ahead::caught_up`).
//!
//! # Blind spots
//!
//! The check doesn't compare overlapping holders, or holders without a fencing token. It assumes
//! that any two holders on the same worker are nested calls, so it won't notice if a worker gets
//! the same token for two separate calls.

use std::collections::BTreeMap;

use harness::holders::Kind;

use super::{Promise, Violation, client};
use crate::history::{Event, Hold, What, leased};
use crate::loss::Failed;
use crate::timestamp::Timestamp;

/// A period in which a function held an exclusive lock, together with its fencing token.
struct FencedHold<'a> {
    hold: &'a Hold,
    /// When the lock was requested, or when the locked function started if its lease is unknown.
    since: Timestamp,
    token: u64,
}

/// The results of the check.
pub(super) struct Compared {
    pub(super) violations: Vec<Violation>,
    /// The number of holders whose token was too low, but was tolerated because of a fault.
    pub(super) late: usize,
    /// The number of holders that started after an earlier holder had finished.
    pub(super) pairs: usize,
    /// How many of the holders counted in `pairs` were exempt from the token-order check, even if
    /// they would have passed it.
    pub(super) exempt: usize,
}

/// Checks that each exclusive holder has a higher fencing token than the earlier holders of the
/// same key. A holder counts as earlier if it finished before the current holder started. Reports
/// at most one violation for each holder.
pub(super) fn check(holds: &[Hold], events: &[Event], failed: &Failed) -> Compared {
    let mut compared = Compared {
        violations: Vec::new(),
        late: 0,
        pairs: 0,
        exempt: 0,
    };
    let mut last: BTreeMap<&str, Vec<FencedHold<'_>>> = BTreeMap::new();
    let (tokens, leased) = (tokens(events), leased(events));
    for hold in holds.iter().filter(|hold| hold.kind == Kind::Exclusive) {
        let Some(&token) = tokens.get(&*hold.token) else {
            continue;
        };
        let since = leased
            .get(&*hold.token)
            .map_or(hold.from, |leased| leased.since.min(hold.from));
        let before = last.entry(&hold.key).or_default();
        let now = FencedHold { hold, since, token };
        if let Some(neighbour) = before
            .iter()
            .rev()
            .find(|before| before.hold.to < hold.from)
        {
            compared.pairs += 1;
            compared.exempt += usize::from(is_allowed(neighbour, &now, failed));
        }
        let (allowed, wrong): (Vec<_>, Vec<_>) = before
            .iter()
            .filter(|before| is_above(before, &now))
            .partition(|before| is_allowed(before, &now, failed));
        compared.late += usize::from(!allowed.is_empty());
        compared
            .violations
            .extend(wrong.first().map(|before| violation(before, &now)));
        before.push(now);
    }
    compared
}

/// Returns whether the fencing token failed to increase from `before` to `now`. This only applies
/// if `before` had ended when `now` started. Equal tokens are accepted if both holders belong to
/// the same worker.
fn is_above(before: &FencedHold<'_>, now: &FencedHold<'_>) -> bool {
    let is_nested = worker(before.hold) == worker(now.hold);
    before.hold.to < now.hold.from
        && (before.token > now.token || before.token == now.token && !is_nested)
}

/// Returns whether the token of `now` is allowed to be lower than or equal to the token of
/// `before`. The module docs list the two cases.
fn is_allowed(before: &FencedHold<'_>, now: &FencedHold<'_>, failed: &Failed) -> bool {
    let key = &now.hold.key;
    // A holder whose lock was lost may start at any time until its lease expires. Passing
    // `is_renewed = false` makes `ends` return that expiry instead of the next renewal.
    let mut late = failed.losses_between(key, now.since, before.hold.from);
    if late.any(|loss| now.hold.from <= loss.ends(client(now.hold), false, failed)) {
        return true;
    }
    let was_ahead = |ahead: &&crate::loss::Ahead| {
        ahead.from <= before.hold.to && now.hold.from <= ahead.caught_up()
    };
    // A clock jump alone can't lower the fencing token, because the store still has the previous
    // token. The store must also have lost data.
    failed.ahead.iter().any(|ahead| was_ahead(&ahead))
        && failed
            .losses_between(key, before.since, now.hold.from)
            .any(|loss| !loss.is_step())
}

fn violation(before: &FencedHold<'_>, now: &FencedHold<'_>) -> Violation {
    let (who, token, key, at) = (worker(now.hold), now.token, &now.hold.key, now.hold.from);
    let (other, higher) = (worker(before.hold), before.token);
    let what = format!(
        "{who} has the fencing token {token} for `{key}`, and {other} had {higher} before it"
    );
    Violation {
        promise: Promise::Fences,
        what,
        key: key.clone(),
        at,
    }
}

/// Returns a map from holder names to fencing tokens. Holders without a fencing token are left out.
fn tokens(events: &[Event]) -> BTreeMap<&str, u64> {
    let granted = events.iter().filter_map(|event| match &event.what {
        What::Grant {
            holder,
            fence: Some(fence),
        } => Some((&**holder, *fence)),
        _ => None,
    });
    granted.collect()
}

fn worker(hold: &Hold) -> &str {
    hold.token.split('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{holds, read};
    use crate::loss::Loss;

    fn checked(journal: &str, log: &str, losses: &[Loss]) -> (usize, usize) {
        let events = read(journal);
        let failed = Failed {
            losses: losses.to_vec(),
            ..Failed::of(&events)
        };
        let compared = check(&holds(log), &events, &failed);
        (compared.violations.len(), compared.late)
    }

    fn loss(why: &str, at: u64) -> Loss {
        Loss {
            why: why.to_owned(),
            from: Timestamp::from_nanos(at),
            to: Timestamp::from_nanos(at + 1),
            back: Timestamp::from_nanos(at + 1),
            keys: Vec::new(),
        }
    }

    #[test]
    fn fencing_tokens_must_increase() {
        let log = "10 start 0.1/1 x k\n20 step 0.1/1 x k\n30 start 0.2/2 x k\n40 step 0.2/2 x k\n";
        let of = |second| {
            checked(
                &format!("11 0.1 grant 0.1/1 7\n31 0.2 grant 0.2/2 {second}\n"),
                log,
                &[],
            )
        };
        assert_eq!([8, 7, 6].map(of), [(0, 0), (1, 0), (1, 0)]);
    }

    /// Client 0 passes a lock from one of its calls to the next, although the store has lost that
    /// lock. Meanwhile, client 1 has acquired the lock with a higher fencing token.
    #[test]
    fn a_stale_holder_may_have_a_lower_fencing_token() {
        let log = "900000010 start 1.1/1 x k\n900000020 step 1.1/1 x k\n900000030 start 0.2/2 x k\n900000040 step 0.2/2 x k\n";
        let of = |until: u64, at: u64| {
            let journal = format!(
                "900000011 1.1 grant 1.1/1 7\n900000031 0.2 grant 0.2/2 6\n900000032 0.2 believes t {until}\n"
            );
            checked(&journal, log, &[loss("flush", at)])
        };
        assert_eq!(of(1_500_000_000, 900_000_005), (0, 1));
        // The lower token is still a violation if the loss happened after the other holder started,
        // or before the lock was requested.
        assert_eq!(of(1_500_000_000, 900_000_015), (1, 0));
        assert_eq!(of(1_700_000_000, 900_000_005), (1, 0));
    }

    #[test]
    fn tokens_may_decrease_after_data_loss_if_the_server_clock_was_ahead() {
        let log =
            "100 start 0.1/1 x k\n200 step 0.1/1 x k\n300 start 1.2/2 x k\n400 step 1.2/2 x k\n";
        let journal = "100 0.1 grant 0.1/1 7\n300 1.2 grant 1.2/2 6\n";
        let ahead = format!("{journal}150 - ahead 50 150 5000000000\n");
        assert_eq!(checked(&ahead, log, &[loss("flush", 250)]), (0, 1));
        assert_eq!(checked(journal, log, &[loss("flush", 250)]), (1, 0));
        assert_eq!(checked(&ahead, log, &[]), (1, 0));
        assert_eq!(checked(&ahead, log, &[loss("flush", 350)]), (1, 0));
    }

    /// Both holders start after the server's clock has jumped and its data has been flushed. The
    /// second holder starts about a minute after these faults.
    #[test]
    fn a_decreasing_fencing_token_long_after_a_data_loss_is_a_violation() {
        const SECOND: u64 = 1_000_000_000;
        let losses = [loss("step of the clock", SECOND), loss("flush", 2 * SECOND)];
        let at = |second: u64, millis: u64| second * SECOND + millis * 1_000_000;
        let (a, b, c, d) = (at(4, 0), at(4, 100), at(60, 0), at(60, 100));
        let log = format!(
            "{a} start 0.1/1 x k\n{b} step 0.1/1 x k\n{c} start 1.2/2 x k\n{d} step 1.2/2 x k\n"
        );
        let journal = format!("{a} 0.1 grant 0.1/1 7\n{c} 1.2 grant 1.2/2 6\n");
        let journal = format!(
            "{journal}{} - ahead {SECOND} {} 5000000000\n",
            2 * SECOND,
            2 * SECOND
        );
        assert_eq!(checked(&journal, &log, &losses), (1, 0));
    }
}
