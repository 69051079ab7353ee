//! Wakes a waiter when the transaction that is blocking it ends.
//!
//! After `hold`, a lock is tied to the application's transaction, which may still be open after the
//! release. There is no notification when that transaction ends. A rollback can't send one, and
//! adding a `NOTIFY` to every such transaction would serialize all commits on the server, even when
//! nobody is waiting. The waiting process therefore polls:
//!
//! 1. A waiter that finds the lock held by a transaction registers its token and key.
//! 2. While any waiters are registered, a background task checks all their keys in one statement.
//! 3. The task removes and wakes the waiters whose blocking transactions have ended.
//!
//! Like a notification, a wake-up is only a hint. Each waiter also checks the lock on every
//! heartbeat.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::builtin::postgres::pooling::pools::{Pools, Purpose};
use crate::builtin::postgres::queries::Query;
use crate::builtin::postgres::queries::rows::column;
use crate::builtin::wait::wakeups::Wakeups;
use crate::store::Lock;
use crate::types::options::COMMAND_TIMEOUT;

/// The bounds on the pause between two checks. Within these bounds, the pause is an eighth of the
/// time since the last waiter registered.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// Tracks the waiters that are blocked by open transactions.
#[derive(Default)]
pub(crate) struct TransactionWatch {
    /// Maps each waiter's token to the key that it is waiting for.
    keys: Mutex<HashMap<String, String>>,
    added: Notify,
}

impl TransactionWatch {
    /// Returns a handle for a waiter. Dropping the handle unregisters the waiter.
    pub(crate) fn waiter<'a>(&'a self, lock: &'a Lock<'a>) -> Waiter<'a> {
        Waiter { watch: self, lock }
    }

    /// Runs the background task. Never returns.
    pub(crate) async fn run(&self, pools: &Arc<Pools>, query: &Query, wakeups: &Wakeups) {
        let mut last_added = Time::now();
        loop {
            let pause = (last_added.age() / 8).clamp(MIN_PAUSE, MAX_PAUSE);
            if self.keys.lock().is_empty() {
                self.added.notified().await;
                last_added = Time::now();
            } else if timeout(pause, self.added.notified()).await.is_ok() {
                last_added = Time::now();
            }

            let keys: HashSet<String> = self.keys.lock().values().cloned().collect();
            if keys.is_empty() {
                continue;
            }

            let keys = Vec::from_iter(keys);
            let sent = Time::now();
            let rows = pools
                .query(Purpose::Other, query, &[&keys], COMMAND_TIMEOUT)
                .await;
            let Ok(ended) = rows.and_then(|rows| column::<String>(&rows)) else {
                // Unregister the waiters instead of retrying. They register again after their next
                // heartbeat, which goes through admission control, so this task adds no load during
                // an outage.
                self.keys.lock().clear();
                continue;
            };

            let ended = HashSet::<String>::from_iter(ended);
            let has_ended = |_: &_, key: &mut _| ended.contains(key);
            let woken: Vec<_> = self.keys.lock().extract_if(has_ended).collect();
            for (token, _) in woken {
                wakeups.wake(&token);
            }

            // With many keys, the query can be slow. Pause so that the connection is still free for
            // other work half of the time.
            if sent.age() > MIN_PAUSE {
                sleep(sent.age()).await;
            }
        }
    }
}

/// A handle that a waiter uses to register with the `TransactionWatch`.
pub(crate) struct Waiter<'a> {
    watch: &'a TransactionWatch,
    lock: &'a Lock<'a>,
}

impl Waiter<'_> {
    /// Arranges for this waiter to be woken when the transaction that holds the lock ends.
    pub(crate) fn wake_after_transaction(&self) {
        let Lock { key, token, .. } = *self.lock;
        let earlier = self.watch.keys.lock().insert(token.into(), key.into());
        if earlier.is_none() {
            self.watch.added.notify_one();
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.watch.keys.lock().remove(self.lock.token);
    }
}
