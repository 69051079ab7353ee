//! Checks that the lock alone prevents lost updates.
//!
//! An exclusive holder reads a counter, sleeps, and writes the value plus one, without a fencing
//! token. The counters are on a Redis server that is excluded from fault injection.
//!
//! The check reads the journal's `count`, `counted` and `lost` lines.
//!
//! # Rule
//!
//! No two confirmed increments of a counter write the same value.
//!
//! # Tolerated cases
//!
//! A lost update is tolerated in two cases. In both, the cause must have begun before the later of
//! the two increments was confirmed.
//!
//! - **The store lost data**, which may have let two holders overlap. The data loss must have ended
//!   at most [`AFTER_LOSS`] before the earlier increment began. It doesn't matter what caused the
//!   loss, or which keys it affected.
//! - **An unconfirmed increment** of the same counter may have reset it to an older value. This
//!   happens if a function is cancelled or killed and its write arrives late. The unconfirmed
//!   increment must have begun at most [`MAX_IN_FLIGHT`] before the earlier of the two confirmed
//!   ones. The check tolerates the lost update even if that increment never actually sent its
//!   write.
//!
//! # Blind spots
//!
//! The check only detects overlapping holders if their increments interleave and both are
//! confirmed.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Excuses, Promise, Violation};
use crate::history::{Event, What};
use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// How long a holder may keep incrementing after the store has lost its lock. This is comfortably
/// longer than one lease, even if the lock is handed over to another call in the same process.
const AFTER_LOSS: Duration = Duration::from_secs(2);
/// The longest time from the start of an unconfirmed increment until its write reaches the server.
/// Pausing the client's process delays the write, and a pause lasts at most two ttls.
const MAX_IN_FLIGHT: Duration = Duration::from_secs(3);

/// One read-modify-write of a counter.
struct Increment<'a> {
    who: &'a str,
    /// When the increment began. This is the timestamp of the journal's `count` line, which is
    /// written before the counter is read.
    from: Timestamp,
    /// When the write was confirmed, and the value that it wrote. This is `None` if there is no
    /// `counted` line.
    set: Option<(Timestamp, u64)>,
}

/// Looks for lost updates, which show up as two confirmed increments that wrote the same value.
/// `losses` contains the start and end of each period in which the store may have lost data.
pub(super) fn check(
    events: &[Event],
    losses: &[(Timestamp, Timestamp)],
    excuses: &mut Excuses,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (counter, increments) in increments(events) {
        let mut last: BTreeMap<u64, &Increment<'_>> = BTreeMap::new();
        for later in &increments {
            let Some((to, value)) = later.set else {
                continue;
            };
            let Some(earlier) = last.insert(value, later) else {
                continue;
            };
            let is_forgotten = losses.iter().any(|(from, until)| {
                *from <= to && earlier.from <= until.saturating_add(scaled(AFTER_LOSS))
            });
            let is_set_back = increments.iter().any(|other| {
                other.set.is_none()
                    && other.from <= to
                    && earlier.from <= other.from.saturating_add(scaled(MAX_IN_FLIGHT))
            });
            if is_forgotten {
                excuses.add("lost updates after the store forgot a lock", 1);
            } else if is_set_back {
                excuses.add("lost updates beside an unconfirmed write", 1);
            } else {
                let what = format!(
                    "{} and {} have both set `{counter}` to {value}",
                    earlier.who, later.who
                );
                let key = counter
                    .split_once(':')
                    .map_or(counter, |(_, key)| key)
                    .to_owned();
                violations.push(Violation {
                    promise: Promise::Counters,
                    what,
                    key,
                    at: later.from,
                });
            }
        }
    }
    violations
}

/// Returns the increments of each counter, in the order in which they began.
fn increments(events: &[Event]) -> BTreeMap<&str, Vec<Increment<'_>>> {
    let mut all: BTreeMap<&str, Vec<Increment<'_>>> = BTreeMap::new();
    // Maps each worker to its current increment, as a counter name and an index.
    let mut counting: BTreeMap<&str, (&str, usize)> = BTreeMap::new();
    for event in events {
        match &event.what {
            What::Count { counter } => {
                let of_counter = all.entry(counter).or_default();
                counting.insert(&event.who, (counter, of_counter.len()));
                of_counter.push(Increment {
                    who: &event.who,
                    from: event.at,
                    set: None,
                });
            }
            What::Counted(value) => {
                let Some((counter, at)) = counting.remove(&*event.who) else {
                    continue;
                };
                if let Some(increment) = all
                    .get_mut(counter)
                    .and_then(|increments| increments.get_mut(at))
                {
                    increment.set = Some((event.at, *value));
                }
            }
            _ => {}
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;

    const TWICE: &str = "10 a count n:k\n20 b count n:k\n30 a counted 7\n40 b counted 7\n";

    fn interval((from, to): (u64, u64)) -> (Timestamp, Timestamp) {
        (Timestamp::from_nanos(from), Timestamp::from_nanos(to))
    }

    fn is_wrong(journal: &str, losses: &[(u64, u64)]) -> bool {
        let losses: Vec<_> = losses.iter().copied().map(interval).collect();
        !check(&read(journal), &losses, &mut Excuses::default()).is_empty()
    }

    #[test]
    fn a_lost_update_is_a_violation() {
        assert!(is_wrong(TWICE, &[]));
        assert!(!is_wrong(
            "10 a count n:k\n20 a counted 7\n30 b count n:k\n40 b counted 8\n",
            &[]
        ));
        assert!(!is_wrong(
            "10 a count n:k\n20 b count n:j\n30 a counted 7\n40 b counted 7\n",
            &[]
        ));
    }

    #[test]
    fn a_lost_update_is_tolerated_after_the_store_loses_data() {
        assert!(!is_wrong(TWICE, &[(15, 16)]));
        assert!(is_wrong(TWICE, &[(50, 60)]));
        let mut excuses = Excuses::default();
        check(&read(TWICE), &[interval((15, 16))], &mut excuses);
        assert_eq!(excuses.total(), 1);
    }

    /// The write of a cancelled or killed function may arrive late, and reset the counter to an
    /// older value.
    #[test]
    fn a_late_unconfirmed_write_can_explain_a_lost_update() {
        assert!(!is_wrong(&format!("{TWICE}5 c count n:k\n"), &[]));
        assert!(is_wrong(&format!("{TWICE}5 c count n:j\n"), &[]));
        assert!(is_wrong(&format!("{TWICE}50 c count n:k\n"), &[]));
    }
}
