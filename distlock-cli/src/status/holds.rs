//! Summarizes the held locks for `status`.
//!
//! A store may have a huge number of locks, so each ranking keeps only the locks that it shows.

use std::cmp::Reverse;
use std::time::{Duration, SystemTime};

use distlock::{Holder, LockStatus};

/// How many of the longest-held locks the overview shows.
const LONGEST_HOLDS: usize = 5;

/// How many of the locks with the most waiters the overview shows.
const BUSIEST_LOCKS: usize = 3;

/// How long a lock with waiters can be held before the overview points it out.
pub(super) const SUSPICIOUS_AGE: Duration = Duration::from_secs(30);

/// The counts and rankings of all held locks.
#[derive(Default)]
pub(super) struct Holds {
    /// The value of `--held-over`.
    pub(super) limit: Option<Duration>,
    /// All locks, oldest first, and then the suspended locks.
    pub(super) longest: Ranking<LONGEST_HOLDS>,
    /// The locks that have waiters, starting with the one that has the most.
    pub(super) contended: Ranking<BUSIEST_LOCKS>,
    /// The locks that have waiters and are older than [`SUSPICIOUS_AGE`], oldest first. They aren't
    /// problems, because a healthy leader with a standby can look the same.
    pub(super) suspicious: Ranking<1>,
    /// The locks that are older than `limit`, oldest first.
    pub(super) over_limit: Ranking<LONGEST_HOLDS>,
    /// The keys of all locks that are older than `limit`.
    pub(super) keys_over_limit: Vec<String>,
    /// The number of locks whose holders didn't store the acquisition time.
    pub(super) undated: usize,
}

impl Holds {
    pub(super) fn add(&mut self, lock: &LockStatus) {
        self.longest.add(lock, oldest_first);
        if !lock.waiters.is_empty() {
            self.contended.add(lock, |lock| Reverse(lock.waiters.len()));
        }

        // A suspended lock can't be stuck, because nothing renews it.
        if is_suspended(lock) {
            return;
        }
        let Some(since) = held_since(lock) else {
            self.undated += 1;
            return;
        };

        let age = since.elapsed().unwrap_or_default();
        if age > SUSPICIOUS_AGE && !lock.waiters.is_empty() {
            self.suspicious.add(lock, oldest_first);
        }
        if self.limit.is_some_and(|limit| age > limit) {
            self.over_limit.add(lock, oldest_first);
            self.keys_over_limit.push(lock.key.clone());
        }
    }
}

/// A count of locks, along with the first `N` of them in some order.
#[derive(Default)]
pub(super) struct Ranking<const N: usize> {
    pub(super) count: usize,
    pub(super) top: Vec<LockStatus>,
}

impl<const N: usize> Ranking<N> {
    fn add<K: Ord>(&mut self, lock: &LockStatus, order: fn(&LockStatus) -> K) {
        self.count += 1;

        let place = self.top.partition_point(|top| order(top) <= order(lock));
        if place < N {
            self.top.insert(place, lock.clone());
            self.top.truncate(N);
        }
    }
}

/// Sorts a lock late if its holder didn't store the acquisition time. Suspended locks come last,
/// because they would crowd out a holder that is stuck.
fn oldest_first(lock: &LockStatus) -> (bool, bool, Option<SystemTime>) {
    let since = held_since(lock);
    (is_suspended(lock), since.is_none(), since)
}

/// Returns when the oldest holder of a lock acquired it.
pub(super) fn held_since(lock: &LockStatus) -> Option<SystemTime> {
    lock.holders.iter().filter_map(|holder| holder.since).min()
}

pub(super) fn is_suspended(lock: &LockStatus) -> bool {
    lock.holders.iter().any(Holder::is_suspended)
}
