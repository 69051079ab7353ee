//! The tasks of one process during a round of contention.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_timer::Delay;
use futures_util::future::join_all;

use crate::peers::Peer;

/// How long a task holds the lock, and how long it pauses before acquiring it again.
const SECTION: Duration = Duration::from_millis(1);

/// The prefixes of a transfer's second key. One sorts before the hot key, which starts with
/// `merchant`, and the other after it.
const SECOND_KEYS: [&str; 2] = ["customer", "shopper"];

/// The state shared by the tasks that compete for a hot key in one round.
pub(super) struct Contest {
    hot: String,
    /// Whether each acquisition also locks a new second key.
    is_transfer: bool,
    /// Whether a task in this process holds the hot key.
    is_taken: AtomicBool,
    /// How many calls on other locks have finished.
    pub(super) other_calls: AtomicUsize,
    end: Instant,
}

impl Contest {
    pub(super) fn new(hot: &str, is_transfer: bool, length: Duration) -> Arc<Contest> {
        Arc::new(Contest {
            hot: hot.to_owned(),
            is_transfer,
            is_taken: AtomicBool::new(false),
            other_calls: AtomicUsize::new(0),
            end: Instant::now() + length,
        })
    }

    /// Acquires the hot key repeatedly, and returns the waiting time of each acquisition.
    ///
    /// The last wait isn't cancelled when the round ends, so that it is measured in full.
    pub(super) async fn take_turns<P: Peer>(&self, peer: P) -> Vec<f64> {
        let mut waits = Vec::new();
        loop {
            let asked = Instant::now();
            let held = if self.is_transfer {
                let other = new_key(SECOND_KEYS[fastrand::usize(..SECOND_KEYS.len())]);
                peer.acquire_pair(&self.hot, &other).await
            } else {
                vec![peer.acquire(&self.hot).await]
            };
            let waited = asked.elapsed().as_secs_f64() * 1e6;
            let is_in_time = Instant::now() < self.end;
            waits.push(if is_in_time { waited } else { -waited });

            // Check mutual exclusion, because a broken lock that allows two holders would otherwise
            // appear to be the fastest.
            let was_taken = self.is_taken.swap(true, Ordering::SeqCst);
            assert!(!was_taken, "two have the lock");
            Delay::new(SECTION).await;
            self.is_taken.store(false, Ordering::SeqCst);
            join_all(held.into_iter().map(P::release)).await;

            Delay::new(SECTION).await;
            if Instant::now() >= self.end {
                return waits;
            }
        }
    }

    /// Acquires and releases new keys until the round ends. There is no pause between the calls, so
    /// the process always has a request in flight.
    pub(super) async fn use_other_locks<P: Peer>(&self, peer: P) {
        while Instant::now() < self.end {
            P::release(peer.acquire(&new_key("order")).await).await;
            self.other_calls.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn new_key(prefix: &str) -> String {
    format!("{prefix}:{}", fastrand::u64(..))
}
