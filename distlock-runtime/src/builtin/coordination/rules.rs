//! Pure functions that decide who may hold a lock, given a key's queue.
//!
//! The *admitted* entries are the longest prefix of the queue that meets two conditions. All of its
//! entries must have the same kind of mode, and its length must be within every entry's holder
//! limit. That limit is one for an exclusive lock and the number of permits for a semaphore.
//! Readers have no limit.
//!
//! No entry overtakes an earlier one, so the lock is FIFO and readers can't starve a queued writer.
//! Appending or removing an entry never pushes another entry out of the prefix, so an admitted
//! caller stays admitted.

use std::time::Duration;

use super::{Entry, EntryState};
use crate::store::{LockMode, Refusal};

/// Returns how many entries at the front of a queue may hold the lock together.
pub(super) fn admitted(modes: impl IntoIterator<Item = LockMode>) -> usize {
    let mut first = None;
    let mut limit = usize::MAX;
    let mut count = 0;
    for mode in modes {
        limit = limit.min(mode.max_holders());
        if count >= limit || !first.get_or_insert(mode).is_like(mode) {
            break;
        }
        count += 1;
    }
    count
}

/// Returns the refusal for a caller that stands behind the entries `ahead`, or `None` if the caller
/// is admitted. Each entry comes with its remaining time.
///
/// If the current holders are enough to block the caller, the refusal names one of them. Otherwise,
/// it names the first waiter.
pub(super) fn refusal(ahead: &[(&Entry, Duration)], mode: LockMode) -> Option<Refusal> {
    let fits = |entries: &[(&Entry, Duration)]| {
        admitted(entries.iter().map(|(entry, _)| entry.mode).chain([mode])) > entries.len()
    };
    if fits(ahead) {
        return None;
    }

    let front = admitted(ahead.iter().map(|(entry, _)| entry.mode));
    let holders: Vec<_> = ahead
        .iter()
        .copied()
        .take(front)
        .filter(|(entry, _)| !entry.waits())
        .collect();

    if fits(&holders) {
        let (waiter, remaining) = ahead
            .iter()
            .enumerate()
            .find(|(at, (entry, _))| *at >= front || entry.waits())?
            .1;
        let owner = if waiter.reserves() {
            "another caller"
        } else {
            &waiter.owner
        };
        return Some(Refusal::by_waiter(owner, *remaining));
    }

    // Report the holder that determines how long the caller must wait. A caller in the same mode as
    // the holders waits only for the first permit to expire. A caller in another mode waits for the
    // last holder to leave.
    let by_end = |holder: &&(&Entry, Duration)| holder.1;
    let is_alike = holders.iter().all(|(entry, _)| entry.mode.is_like(mode));
    let (holder, remaining) = if is_alike {
        holders.iter().min_by_key(by_end)
    } else {
        holders.iter().max_by_key(by_end)
    }?;
    let refusal = Refusal::by_several(&holder.owner, holders.len() - 1, *remaining);
    Some(refusal.revoked_if(holder.is_revoked))
}

/// Returns `true` if the entry is a reservation that a caller in `mode` is allowed to evict. An
/// exclusive caller can evict any reservation. A caller in a shared mode can evict only
/// reservations for the same kind of mode.
pub(super) fn may_pass(entry: &Entry, mode: LockMode) -> bool {
    entry.reserves() && (!mode.is_shared() || entry.mode.is_like(mode))
}

/// Returns `true` if the lock is held in a shared mode (readers or permits) of a different kind
/// than `mode`. Such holders can overlap indefinitely, so a caller that retries could starve
/// without a reservation.
pub(super) fn is_shared_by_others(ahead: &[(&Entry, Duration)], mode: LockMode) -> bool {
    ahead.iter().any(|(entry, _)| {
        entry.state == EntryState::Holds && entry.mode.is_shared() && !entry.mode.is_like(mode)
    })
}

#[cfg(test)]
mod tests {
    use LockMode::{Exclusive, Permits, Read};

    use super::*;
    use crate::store::Lock;

    #[test]
    fn leading_callers_are_admitted_while_modes_and_limits_allow() {
        let table: [(&[LockMode], usize); 8] = [
            (&[], 0),
            (&[Exclusive, Exclusive], 1),
            (&[Exclusive, Read], 1),
            (&[Read, Read, Exclusive, Read], 2),
            (&[Read, Permits(2)], 1),
            (&[Permits(2), Permits(5), Permits(5)], 2),
            (&[Permits(5), Permits(5), Permits(2), Permits(5)], 2),
            (&[Permits(5), Permits(5), Permits(3), Permits(5)], 3),
        ];
        for (modes, expected) in table {
            assert_eq!(admitted(modes.iter().copied()), expected, "{modes:?}");
        }
    }

    #[test]
    fn an_admitted_caller_stays_admitted() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..5_000 {
            let mode = |_| {
                random
                    .choice([Exclusive, Read, Read, Permits(1), Permits(2), Permits(4)])
                    .unwrap()
            };
            let mut modes: Vec<_> = (0..6).map(mode).collect();
            let (before, leaves) = (admitted(modes.clone()), random.usize(..6));
            modes.remove(leaves);
            modes.push(Exclusive);
            assert!(
                admitted(modes.clone()) >= before - usize::from(leaves < before),
                "{modes:?}"
            );
        }
    }

    #[test]
    fn a_refusal_names_a_holder_in_preference_to_a_waiter() {
        let second = Duration::from_secs(1);
        let lock = |owner, mode| Lock {
            mode,
            owner,
            ..Lock::new("k", "t", second)
        };
        let (anna, ben) = (
            Entry::holding(&lock("anna", Read)),
            Entry::holding(&lock("ben", Read)),
        );
        let (cara, other) = (
            Entry::waiting(&lock("cara", Exclusive), 2 * second, second),
            Entry::foreign("etcdctl"),
        );
        let named = |entries: &[&Entry], mode| {
            let ahead: Vec<_> = entries
                .iter()
                .zip(1..)
                .map(|(entry, left)| (*entry, second * left))
                .collect();
            refusal(&ahead, mode).map_or_default(|refusal| refusal.description())
        };
        assert_eq!(named(&[&anna, &ben], Read), "");
        assert_eq!(named(&[&anna, &ben, &cara], Exclusive), "ben and 1 other");
        assert_eq!(named(&[&anna, &cara], Read), "cara, which waits for it");
        assert_eq!(named(&[&cara], Exclusive), "cara, which waits for it");
        assert_eq!(named(&[&other], Read), "etcdctl");
        assert_eq!(named(&[&anna, &other], Read), "etcdctl, which waits for it");
    }
}
