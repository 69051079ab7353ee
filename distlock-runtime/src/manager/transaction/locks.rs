//! Selects the locks that a transaction holds for a call, and describes them for the SQL functions.

use std::cmp::Reverse;
use std::time::Duration;

use serde_json::{Value, json};

use crate::base::erased::sort_by_key;
use crate::lease::Lease;
use crate::store::LockMode;
use crate::types::key::Key;

/// The minimum time that a nested call waits for another one's transaction. Drivers roll back a
/// dropped transaction in the background, which takes a moment.
const MIN_TURN_WAIT: Duration = Duration::from_millis(250);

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

    /// Marks the locks as held by a transaction, and returns them as JSON lists. Each has a key and
    /// a token, and possibly the argument of `take_turns.sql`.
    pub(super) fn hold(&self) -> Value {
        let invalid: Vec<_> = self
            .0
            .iter()
            .filter(|it| !it.hold_in_transaction())
            .collect();

        let mut locks = Vec::new();
        for root in self.roots() {
            // If the lease is no longer valid, send an empty token so that the statement fails. The
            // real token might still match, because a lock keeps its token when it is handed over to
            // another call in this process.
            let depends_on_root = |lease: &&Lease| lease.roots().iter().any(|it| it.is(root));
            let is_held = !invalid.iter().any(depends_on_root);

            let tokens = root.acquisition().locks(Duration::ZERO);
            for (key, lock) in root.request().keys.iter().zip(&*tokens) {
                let token = if is_held { lock.token } else { "" };
                locks.push(match self.turn(key, token) {
                    Some(turn) => json!([lock.key, token, turn]),
                    None => json!([lock.key, token]),
                });
            }
        }
        locks.into()
    }

    /// Describes the advisory lock for `key`, if this is a nested call.
    fn turn(&self, key: &Key, token: &str) -> Option<Value> {
        let lease = self.0.iter().find(|lease| lease.has_key(key))?;
        let scope = lease.transaction_scope(key)?;

        let settings = lease.settings();
        let wait = settings.nested_wait_budget().max(MIN_TURN_WAIT);
        Some(json!({
            "name": format!("{token}/{scope}/{key}"),
            "shared": settings.mode.is_shared(),
            "wait": wait.as_millis().min(i32::MAX.unsigned_abs().into()).to_string(),
        }))
    }
}
