//! Fails a call that would wait for its caller's own PostgreSQL transaction.
//!
//! After `hold`, a transaction holds the lock until the transaction ends. If a second call for the
//! same key borrows that transaction, it can never acquire the lock, and would just wait until its
//! `wait` runs out.
//!
//! Only the attribute knows that a call borrows a transaction, and it knows nothing about the
//! transaction except its address. A call therefore fails if both of these conditions are true:
//!
//! 1. An earlier call in the same task used `hold` for one of the call's keys, in a transaction at
//!    the same address, and has since returned. Two concurrent transactions in one task, for
//!    example under `join!`, have different addresses.
//! 2. The store reports that a transaction still holds the lock with the earlier call's token. This
//!    check is needed because a new transaction may reuse the address of an old one, which has
//!    normally ended by then.
//!
//! If the address was reused while the old transaction is still open, the call fails too. This can
//! happen if the old transaction was moved to another task, or if its rollback is waiting behind a
//! slow query. No driver can tell transactions apart without running a query in them, and that
//! query would establish the transaction's snapshot.

use std::collections::VecDeque;
use std::future::pending;
use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::task;

use crate::LockError;
use crate::base::sync::Mutex;
use crate::request::{Acquisition, Request};
use crate::store::{Holder, Lock, Store};

/// How long a call waits before it checks who holds the lock. Drivers roll back a dropped
/// transaction in the background, which takes a moment.
pub(in crate::call) const GRACE: Duration = Duration::from_millis(250);

/// The maximum number of calls to remember. Once a call has been forgotten, a second call for its
/// key waits instead of failing early.
const MAX_CALLS: usize = 1_024;

/// Recent calls that returned while their caller's transaction still held their locks. The oldest
/// call comes first.
#[derive(Default)]
pub(in crate::call) struct KeptLocks(Mutex<VecDeque<(Caller, Vec<Kept>)>>);

/// The address of the transaction that a call borrows, and the task that makes the call.
type Caller = (NonZeroUsize, Option<task::Id>);

/// The key and the token of a lock.
pub(in crate::call) type Kept = (String, String);

impl KeptLocks {
    /// Records the locks of a function that returned after calling `hold`.
    pub(in crate::call) fn record(&self, acquisition: &Acquisition) {
        let Some(caller) = caller(&acquisition.request) else {
            return;
        };

        let locks = acquisition.locks(Duration::ZERO);
        let kept = locks.iter().map(|it| (it.key.into(), it.token.into()));

        let mut calls = self.0.lock();
        if calls.len() == MAX_CALLS {
            calls.pop_front();
        }
        calls.push_back((caller, kept.collect()));
    }

    /// Returns the most recent lock on any key of `request` that the caller's transaction may still
    /// hold.
    pub(in crate::call) fn find(&self, request: &Request) -> Option<Kept> {
        let caller = caller(request)?;
        let calls = self.0.lock();
        let own = calls.iter().rev().filter(|(other, _)| *other == caller);
        own.flat_map(|(_, kept)| kept)
            .find(|(key, _)| request.keys.iter().any(|asked| asked.as_str() == key))
            .cloned()
    }
}

fn caller(request: &Request) -> Option<Caller> {
    Some((request.settings.transaction?, task::try_id()))
}

/// Returns a deadlock error if the caller's transaction still holds the lock. Otherwise, the future
/// never completes.
pub(in crate::call) async fn deadlock(
    store: &dyn Store,
    request: &Request,
    (key, token): Kept,
) -> LockError {
    let is_ours =
        |holder: &Holder| holder.is_kept_by_transaction && holder.token.as_ref() == Some(&token);
    let lock = Lock {
        timeout: request.settings.command_timeout,
        ..Lock::new(&key, "", Duration::ZERO)
    };

    match store.status(lock).await {
        Ok(status) if status.holders.iter().any(is_ours) => LockError::WouldDeadlock { key },
        // If the store has failed, the acquisition will report the error.
        _ => pending().await,
    }
}
