//! Selects the locks that a transaction holds for a call, and describes them for the SQL functions.

use std::cmp::Reverse;
use std::time::Duration;

use serde_json::{Value, json};

use super::turns::turns;
use crate::base::erased::sort_by_key;
use crate::lease::Lease;
use crate::store::LockMode;
use crate::store::reuse::Keeper;
use crate::types::key::Key;

/// The SQL that receives a list of locks.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Receiver {
    /// A `Statement`, with all the branches that the locks need.
    Statement,
    /// `distlock_hold` or `distlock_save` alone.
    Function,
}

/// The leases of one call that its transaction holds.
pub(super) struct Covered(Vec<Lease>);

impl Covered {
    /// Returns `lease`, and the leases of its function's other attributes in the same lock manager.
    ///
    /// Their permits are left out. A permit protects no data, and a transaction that makes many calls
    /// would otherwise use up the limit and then wait for itself.
    pub(super) fn by(lease: &Lease) -> Covered {
        let is_covered = |other: &Lease| {
            let is_permit = matches!(other.settings().mode, LockMode::Permits(_));
            let is_here = other.request().engine == lease.request().engine;
            !is_permit && (is_here || other.has_ended())
        };

        let mut leases = lease.stacked();
        leases.retain(is_covered);
        leases.insert(0, lease.clone());
        Covered(leases)
    }

    pub(super) fn leases(&self) -> &[Lease] {
        &self.0
    }

    /// Returns the leases that actually hold the locks, most recently acquired first. For a nested
    /// call, these can be the leases of its outer calls.
    pub(super) fn roots(&self) -> Vec<&Lease> {
        let mut roots: Vec<_> = self.0.iter().flat_map(Lease::roots).collect();
        sort_by_key(&mut roots, |root| Reverse(root.acquired()));
        roots
    }

    /// Returns the transactions that the statement has to check, because the call has reused locks.
    pub(super) fn keepers(&self) -> Vec<Keeper> {
        let of_root = |root: &Lease| root.with_holds(|holds| holds.keepers.clone());
        self.roots().into_iter().flat_map(of_root).collect()
    }

    /// Marks the locks as held by a transaction, and returns them as JSON lists of a key and a token.
    /// The first list may have a third element, with the arguments for the branches of a `Statement`.
    pub(super) fn hold(&self, receiver: Receiver) -> Value {
        let invalid: Vec<_> = self
            .0
            .iter()
            .filter(|it| !it.hold_in_transaction())
            .collect();
        let is_statement = receiver == Receiver::Statement;

        let mut locks = Vec::new();
        for root in self.roots() {
            let needs_check = root.with_holds(|holds| {
                holds.is_bare |= !is_statement;
                !holds.keepers.is_empty()
            });

            // If the lease is no longer valid, send an empty token so that the statement fails. The
            // real token might still match, because a lock keeps its token when it is handed over to
            // another call in this process. Do the same if nothing would check the keepers.
            let depends_on_root = |lease: &&Lease| lease.roots().iter().any(|it| it.is(root));
            let is_held = !invalid.iter().any(depends_on_root) && (is_statement || !needs_check);

            for lock in &*root.acquisition().locks(Duration::ZERO) {
                let token = if is_held { lock.token } else { "" };
                locks.push(json!([lock.key, token]));
            }
        }

        if is_statement && let Some(Value::Array(first)) = locks.first_mut() {
            first.extend(self.arguments());
        }
        locks.into()
    }

    /// Returns the arguments for the branches of a `Statement`, if there are any.
    fn arguments(&self) -> Option<Value> {
        let describe = |Keeper { id, key }| json!({ "id": id, "key": key });
        let keepers: Vec<_> = self.keepers().into_iter().map(describe).collect();
        let turns = self.turns();

        let is_needed = !turns.is_empty() || !keepers.is_empty();
        is_needed.then(|| json!({ "turns": turns, "keepers": keepers }))
    }

    /// Describes the advisory locks that nested calls need. Each key is the responsibility of the
    /// first lease that has it.
    fn turns(&self) -> Vec<Value> {
        let first_with = |key: &Key| self.0.iter().find(|lease| lease.has_key(key));

        let mut all = Vec::new();
        for root in self.roots() {
            for lease in &self.0 {
                let is_wanted = |key: &Key| first_with(key).is_some_and(|it| it.is(lease));
                all.extend(turns(lease, root, is_wanted));
            }
        }
        all
    }
}
