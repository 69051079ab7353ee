//! Checks that the etcd user is allowed to save a result, before an idempotent function starts.
//!
//! A role might allow writing a key's nodes but not its result. Without this check, the result
//! would never be saved, so the function would run on every call. `connect` can't reject such a
//! role, because the role is sufficient for plain locks and for replays.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::Etcd;
use super::layout::Layout;
use super::messages::{Op, Txn};
use crate::builtin::Result;
use crate::store::Lock;

impl Etcd {
    /// Returns `true` if this call might save a result, and we haven't yet confirmed that the etcd
    /// user is allowed to. A lock with a zero ttl is an operator's lookup, which saves nothing.
    pub(super) fn must_check_rights(&self, lock: &Lock<'_>) -> bool {
        lock.idempotent && !lock.ttl.is_zero() && !self.may_save.load(Relaxed)
    }

    /// Fails if the etcd user doesn't have permission to save the result of `lock`.
    pub(super) async fn check_rights(&self, lock: &Lock<'_>) -> Result<()> {
        let layout = &self.layout;
        // Saving a result also reads `%hour` and `%hours`, and writes a key under `%leases/` (see
        // `leases`), so check the permissions for those keys too.
        let save = |key| {
            vec![
                Op::put(layout.result(key).key, String::new(), 0),
                Op::put(layout.long_lease(0, 0), String::new(), 0),
                layout.hours().get(),
                layout.timer().get(),
            ]
        };

        // First probe the empty key, which stands for the prefix of all results. If the role covers
        // only some results, each call has to probe its own key.
        match self.probe(save(""), lock.timeout).await {
            Err(error) if !error.is_transient() => self.probe(save(lock.key), lock.timeout).await,
            probed => {
                self.may_save.store(probed.is_ok(), Relaxed);
                probed
            }
        }
    }

    async fn probe(&self, operations: Vec<Op>, time: Duration) -> Result<()> {
        let probe = self.layout.dry_run(operations);
        self.client.txn(&probe, time).await.map(drop)
    }
}

impl Layout {
    /// Returns a write that changes nothing.
    pub(super) fn ping(&self) -> Txn {
        self.dry_run(vec![Op::put(self.base().key, String::new(), 0)])
    }

    /// Wraps operations in a condition that is never true, so that nothing is written. etcd still
    /// requires a quorum, and checks the user's permissions and the free space. This transaction
    /// must not be batched, because etcd skips those checks for a nested put.
    fn dry_run(&self, operations: Vec<Op>) -> Txn {
        Txn::when(self.base().has_revision(-1), operations)
    }
}
