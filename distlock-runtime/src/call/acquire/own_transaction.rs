//! Fails a call that would wait for its caller's own PostgreSQL transaction.
//!
//! After `hold`, a lock stays with the transaction until that ends. A second call for the key, which
//! borrows the same transaction, could only wait until its `wait` is over.
//!
//! Only the attribute knows that a call borrows a transaction, and all that it knows of it is its
//! address. So a call fails if all of this holds:
//!
//! 1. An earlier call of the same task has held on to one of its keys, in a transaction at the same
//!    address, and has returned. Two transactions of one task, as under `join!`, have two addresses.
//! 2. The store says that a transaction still keeps the key, with the token of that call. A new
//!    transaction may have the address of an old one, which has normally ended by then.
//!
//! The call also fails if that old transaction is still open: it was moved to another task, or its
//! rollback waits behind a slow query. No driver tells transactions apart without a query in them,
//! which would take their snapshot.

use std::collections::VecDeque;
use std::future::pending;
use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::task;

use crate::LockError;
use crate::base::sync::Mutex;
use crate::request::{Acquisition, Request};
use crate::store::{Holder, Lock, Store};

/// How long a call waits before it asks who keeps its lock. A driver rolls a dropped transaction
/// back in the background, which takes a moment.
pub(in crate::call) const GRACE: Duration = Duration::from_millis(250);

/// How many calls are remembered. After so many others, a second call only waits.
const MAX_CALLS: usize = 1_024;

/// The latest calls that have left their locks to their caller's transaction, oldest first.
#[derive(Default)]
pub(in crate::call) struct KeptLocks(Mutex<VecDeque<(Caller, Vec<Kept>)>>);

/// A task, and the address of the transaction that it lends to a call.
type Caller = (NonZeroUsize, Option<task::Id>);

/// The key and the token of a lock.
pub(in crate::call) type Kept = (String, String);

impl KeptLocks {
    /// Remembers the locks of a function that has returned after `hold`.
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

    /// Returns the latest lock on a key of `request` that its caller's transaction may keep.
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

/// Returns the error of a call whose caller's transaction still keeps the lock. Otherwise never
/// returns.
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
        // The acquisition reports a failure of the store.
        _ => pending().await,
    }
}
