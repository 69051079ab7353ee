//! Tracks the nodes that this store has created, or may have created, for its callers.
//!
//! There is one [`CallerState`] for each key and token. It caches the caller's node, so that a
//! renewal or release is a single compare-and-swap with no read. It also lets the background task
//! find and remove the nodes of callers that have gone away.
//!
//! # Invariants
//!
//! - A request that creates a node is marked as *unanswered* before it is sent, and stays
//!   unanswered until its reply arrives. If the reply is lost or the future is dropped, the request
//!   remains unanswered, and a release must search the key for nodes with the caller's token.
//! - A grant belongs to one node. A later node with the same token doesn't inherit the grant,
//!   because another caller may have held the lock in between.
//! - A caller is never removed while one of its attempts exists. Otherwise, a stalled attempt could
//!   resume and create a node that the registry doesn't know about.

use std::collections::HashMap;
use std::time::Duration;

use super::{Node, bare_lock};
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::store::{Lock, OwnedLock};

/// The state of all callers of one store.
#[derive(Default)]
pub(super) struct Registry(Mutex<Callers>);

/// The data behind the registry's mutex.
#[derive(Default)]
struct Callers {
    /// The callers by key and token.
    callers: HashMap<(String, String), CallerState>,
    /// How much of the session's size budget all callers' nodes use together. See
    /// [`Service::charge`](super::Service::charge).
    used: usize,
}

/// The local state of one caller of one key.
#[derive(Clone, Default)]
pub(super) struct CallerState {
    /// The caller's node, as it was last seen.
    pub(super) node: Option<Node>,
    /// Whether the caller was granted the lock with its current `node`.
    pub(super) is_granted: bool,
    /// When the earliest unanswered request that may have created a node was sent.
    pub(super) unanswered_since: Option<Time>,
    /// When the last write of `node` was confirmed.
    pub(super) written: Time,
    /// The earliest time at which the caller can expire, even if its node's ttl has passed. This
    /// protects the node from cleanup while a write is in flight or a result is still unsaved.
    keep_until: Time,
    /// How many requests this caller has sent to create a node.
    creations: usize,
    /// The ttl that the caller last asked for.
    ttl: Duration,
    /// The number of live [`AttemptGuard`]s.
    attempts: usize,
    /// The caller's share of [`Callers::used`]. It is set before the first node is created.
    charge: Option<usize>,
}

/// Keeps a caller from being removed while an attempt runs.
pub(super) struct AttemptGuard<'a> {
    registry: &'a Registry,
    lock: &'a Lock<'a>,
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        self.registry
            .change(self.lock, |caller| caller.attempts -= 1);
    }
}

impl CallerState {
    /// Returns `true` if the caller can no longer rely on its node, so that the node may be
    /// removed.
    pub(super) fn is_expired(&self, now: Time) -> bool {
        let ttl = self.node.as_ref().map_or_default(|node| node.entry.ttl);
        now >= self.keep_until.max(self.written.saturating_add(ttl))
    }

    /// Returns the node through which the caller was granted the lock.
    pub(super) fn granted(&self) -> Option<&Node> {
        if self.is_granted {
            self.node.as_ref()
        } else {
            None
        }
    }

    /// Returns the caller's node if it is a reservation.
    pub(super) fn reservation(&self) -> Option<&Node> {
        self.node.as_ref().filter(|node| node.entry.reserves())
    }

    /// Records a confirmed write of the caller's node.
    pub(super) fn wrote(&mut self, node: Node) {
        self.node = Some(node);
        self.written = Time::now();
    }

    /// Records the caller's node as found by a read. Clears `is_granted` if the previously known
    /// node is gone or was replaced.
    pub(super) fn found(&mut self, node: Option<&Node>) {
        self.is_granted &= self
            .node
            .as_ref()
            .zip(node)
            .is_some_and(|(known, found)| known.is_same(found));
        self.node = node.cloned();
    }

    /// Records that a read found `node`, which this caller must have created. If the caller sent
    /// only one creation request, that request has now been applied, so it is treated as answered.
    pub(super) fn found_created(&mut self, node: &Node) {
        if self.creations == 1 {
            self.unanswered_since = None;
            self.found(Some(node));
        }
    }

    /// Records the outcome of renewing `old`. `new` is `None` if the node is gone.
    ///
    /// Does nothing if a concurrent attempt has replaced `old` meanwhile. That happens when a call
    /// with several keys acquires them again while the watchdog renews them.
    pub(super) fn renewed(&mut self, old: &Node, new: Option<Node>) {
        if self.node.as_ref().is_some_and(|known| known.is_same(old)) {
            match new {
                Some(new) => self.wrote(new),
                None => self.clear_node(),
            }
        }
    }

    /// Records that this expired caller's nodes were removed, and postpones its next cleanup by one
    /// ttl. The delay matters when a running attempt keeps the caller in the registry.
    pub(super) fn cleaned(&mut self, now: Time) {
        self.keep_until = now.saturating_add(self.ttl);
    }

    /// Protects the caller from cleanup for `time`, whatever its earlier protection was.
    pub(super) fn keep_for(&mut self, time: Duration) {
        self.keep_until = Time::after(time);
    }

    /// Like [`keep_for`](Self::keep_for), but never shortens the protection.
    pub(super) fn keep_at_least(&mut self, time: Duration) {
        self.keep_until = self.keep_until.max(Time::after(time));
    }

    /// Like [`keep_for`](Self::keep_for), but never extends the protection.
    pub(super) fn keep_at_most(&mut self, time: Duration) {
        self.keep_until = self.keep_until.min(Time::after(time));
    }

    pub(super) fn clear_node(&mut self) {
        self.node = None;
        self.is_granted = false;
    }
}

impl Registry {
    pub(super) fn get(&self, lock: &Lock<'_>) -> Option<CallerState> {
        self.0.lock().callers.get(&id(lock)).cloned()
    }

    /// Begins an attempt. Returns its guard and a copy of the caller's state.
    ///
    /// The background task won't remove the caller's node for one ttl. Any lease that starts now
    /// will have expired by then.
    pub(super) fn begin<'a>(&'a self, lock: &'a Lock<'a>) -> (AttemptGuard<'a>, CallerState) {
        let mut registry = self.0.lock();
        let caller = registry.callers.entry(id(lock)).or_default();
        caller.keep_for(lock.ttl);
        caller.ttl = lock.ttl;
        caller.attempts += 1;

        (
            AttemptGuard {
                registry: self,
                lock,
            },
            caller.clone(),
        )
    }

    /// Ends an attempt. Removes the caller if it has no node and no unanswered request.
    pub(super) fn end(&self, attempt: AttemptGuard<'_>) {
        let lock = attempt.lock;
        drop(attempt);

        self.remove_if(lock, |caller| {
            // No creation request is outstanding, so let the caller expire with its node's ttl.
            if caller.unanswered_since.is_none() {
                caller.keep_until = Time::default();
            }
            caller.unanswered_since.is_none() && caller.node.is_none()
        });
    }

    /// Marks a request that creates a node as unanswered, before it is sent. Returns the previous
    /// `unanswered_since`, which the caller restores when the reply arrives.
    ///
    /// `charge` computes how much of the session's size budget the node needs, given the amount
    /// already in use (see `Service::charge`). Each caller is charged only once.
    pub(super) fn begin_create(
        &self,
        lock: &Lock<'_>,
        charge: impl FnOnce(usize) -> Result<usize>,
    ) -> Result<Option<Time>> {
        let Callers { callers, used } = &mut *self.0.lock();
        let now = Time::now();
        let caller = callers.entry(id(lock)).or_default();

        if caller.charge.is_none() {
            *used += *caller.charge.insert(charge(*used)?);
        }

        caller.keep_until = now.saturating_add(lock.ttl);
        caller.creations += 1;
        let before = caller.unanswered_since;
        caller.unanswered_since = before.or(Some(now));
        Ok(before)
    }

    /// Changes a caller's state. Does nothing if a release has removed the caller meanwhile.
    pub(super) fn change(&self, lock: &Lock<'_>, change: impl FnOnce(&mut CallerState)) {
        if let Some(caller) = self.0.lock().callers.get_mut(&id(lock)) {
            change(caller);
        }
    }

    /// Removes the caller if `is_over` returns `true` and no attempt is running. `is_over` may also
    /// modify the caller's state.
    pub(super) fn remove_if(
        &self,
        lock: &Lock<'_>,
        is_over: impl FnOnce(&mut CallerState) -> bool,
    ) {
        let mut registry = self.0.lock();
        let id = id(lock);
        let may_go = |caller: &mut CallerState| is_over(caller) && caller.attempts == 0;
        if registry.callers.get_mut(&id).is_some_and(may_go)
            && let Some(caller) = registry.callers.remove(&id)
        {
            registry.used -= caller.charge.unwrap_or(0);
        }
    }

    /// Returns an `OwnedLock` for each caller that matches `is_wanted`. Each lock contains the
    /// caller's key and token, and the given `timeout`.
    pub(super) fn select(
        &self,
        timeout: Duration,
        is_wanted: impl Fn(&CallerState) -> bool,
    ) -> Vec<OwnedLock> {
        let registry = self.0.lock();
        let wanted = registry
            .callers
            .iter()
            .filter(|(_, caller)| is_wanted(caller));
        wanted
            .map(|((key, token), _)| OwnedLock::new(&bare_lock(key, token, timeout)))
            .collect()
    }

    /// Returns whether any caller matches.
    pub(super) fn any(&self, is_wanted: impl Fn(&CallerState) -> bool) -> bool {
        self.0.lock().callers.values().any(is_wanted)
    }
}

fn id(lock: &Lock<'_>) -> (String, String) {
    (lock.key.to_owned(), lock.token.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin::coordination::Entry;

    /// A stalled attempt can still create a node, which only a registered caller would release.
    #[test]
    fn a_caller_is_not_removed_while_its_attempt_is_running() {
        let (registry, lock) = (Registry::default(), Lock::new("k", "t", Duration::ZERO));
        let (attempt, _) = registry.begin(&lock);
        registry.remove_if(&lock, |_| true);
        assert!(registry.get(&lock).is_some());

        drop(attempt);
        registry.remove_if(&lock, |_| true);
        assert!(registry.get(&lock).is_none());
    }

    /// A call with several keys acquires them again while the watchdog renews them.
    #[test]
    fn an_attempt_and_a_renewal_do_not_undo_each_others_grant() {
        let node = |created| {
            Node::new(
                "a".to_owned(),
                Entry::holding(&Lock::new("k", "t", Duration::ZERO)),
                created,
                created,
            )
        };
        let mut caller = CallerState {
            node: Some(node(2)),
            is_granted: true,
            ..CallerState::default()
        };
        caller.found(Some(&node(2)));
        caller.renewed(&node(1), None);
        caller.renewed(&node(1), Some(node(1)));
        assert_eq!(caller.granted().map(|node| node.created), Some(2));
        caller.found(Some(&node(3)));
        assert!(caller.granted().is_none());
    }
}
