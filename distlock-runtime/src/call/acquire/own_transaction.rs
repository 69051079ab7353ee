//! Remembers the locks that a caller's PostgreSQL transaction may still hold.
//!
//! After `hold`, a transaction holds the lock until the transaction ends. If a second call for the
//! same key borrows that transaction, the store would refuse it until its `wait` runs out. Such a
//! call therefore reuses the lock (`reuse.rs`), or else fails with a deadlock error.
//!
//! Only the attribute knows that a call borrows a transaction, and it knows nothing about the
//! transaction except its address. We assume that the transaction holds the lock if both of these
//! conditions are true:
//!
//! 1. An earlier call in the same task used `hold` for the key, in a transaction at the same
//!    address, and has since returned. Two concurrent transactions in one task, for example under
//!    `join!`, have different addresses.
//! 2. The store reports that a transaction still holds the lock with the earlier call's token. This
//!    check is needed because a new transaction may reuse the address of an old one, which has
//!    normally ended by then.
//!
//! The assumption is wrong if the address was reused while the old transaction is still open. This
//! can happen if the old transaction was moved to another task, or if it is still rolling back. No
//! driver can tell transactions apart without running a query in them, and that query would
//! establish the transaction's snapshot.

use std::collections::HashMap;
use std::future::pending;
use std::mem;
use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::task;

use crate::LockError;
use crate::base::sync::Mutex;
use crate::lease::Lease;
use crate::request::{Request, key_only};
use crate::store::{Holder, LockMode, Store};

/// How long a call waits before it checks who holds the lock. Drivers roll back a dropped
/// transaction in the background, which takes a moment.
pub(super) const GRACE: Duration = Duration::from_millis(250);

/// How many locks are remembered at least. Once a lock has been forgotten, a second call for its
/// key waits like any other caller.
const GENERATION: usize = 8_192;

/// The locks of recent calls that returned while their caller's transaction still held them. The
/// first map has the newer entries, and replaces the second one when it is full.
#[derive(Default)]
pub(in crate::call) struct KeptLocks(Mutex<[HashMap<(Caller, String), Kept>; 2]>);

/// The address of the transaction that a call borrows, and the task that makes the call.
type Caller = (NonZeroUsize, Option<task::Id>);

/// A lock that a transaction may still hold.
#[derive(Clone)]
pub(super) struct Kept {
    key: String,
    pub(super) token: String,
    pub(super) mode: LockMode,
    /// Whether the call that had this token lets a later call reuse the lock.
    pub(super) is_reusable: bool,
    /// Whether the call that had this token had itself reused the lock.
    pub(super) was_reused: bool,
}

impl KeptLocks {
    /// Records that the transaction which the call of `lease` borrows holds the call's locks.
    pub(in crate::call) fn record(&self, lease: &Lease) {
        let Some(caller) = caller(lease.request()) else {
            return;
        };

        let settings = lease.settings();
        let (is_bare, was_reused) = lease.with_holds(|holds| (holds.is_bare, holds.is_reused));
        let is_reusable = settings.mode.is_shared() || settings.idempotent.is_none() && !is_bare;

        let [newer, older] = &mut *self.0.lock();
        for lock in &*lease.acquisition().locks(Duration::ZERO) {
            if newer.len() == GENERATION {
                *older = mem::take(newer);
            }

            let kept = Kept {
                key: lock.key.to_owned(),
                token: lock.token.to_owned(),
                mode: lock.mode,
                is_reusable,
                was_reused,
            };
            newer.insert((caller, lock.key.to_owned()), kept);
        }
    }

    /// Returns the locks of `request` that the caller's transaction may still hold, in the order of
    /// their keys. Returns `None` if there are none.
    pub(super) fn find(&self, request: &Request) -> Option<Vec<Kept>> {
        let caller = caller(request)?;
        let generations = self.0.lock();

        let mut kept = Vec::new();
        for key in request.keys.iter() {
            let name = (caller, key.as_str().to_owned());
            kept.extend(generations.iter().find_map(|it| it.get(&name)).cloned());
        }
        (!kept.is_empty()).then_some(kept)
    }
}

fn caller(request: &Request) -> Option<Caller> {
    Some((request.settings.transaction?, task::try_id()))
}

/// Returns a deadlock error if the caller's transaction still holds one of the `kept` locks.
/// Otherwise, the future never completes.
pub(super) async fn deadlock(store: &dyn Store, request: &Request, kept: &[Kept]) -> LockError {
    for Kept { key, token, .. } in kept {
        let is_ours =
            |holder: &Holder| holder.is_kept_by_transaction && holder.token.as_ref() == Some(token);
        let lock = key_only(key, request.settings.command_timeout);

        match store.status(lock).await {
            Ok(status) if status.holders.iter().any(is_ours) => {
                return LockError::WouldDeadlock { key: key.clone() };
            }
            Ok(_) => {}
            // The acquisition will report the store's error.
            Err(_) => break,
        }
    }
    pending().await
}
