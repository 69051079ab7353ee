//! Decides when another caller's node has expired, using this process's monotonic clock.
//!
//! For each key, [`Observations`] records when this process first saw the current version of each
//! node. A node expires once its version has stayed the same for its ttl. A waiter's node also
//! expires if the waiter is admitted but doesn't acquire the lock within the time allowed by its
//! `patience`.
//!
//! This is safe without synchronized clocks. A holder measures its lease from before it sends a
//! write, whereas an observer starts measuring after the write was applied, so the holder's lease
//! always expires first. Forgetting an observation is also safe, because it only restarts the
//! measurement.
//!
//! Kubernetes also reports a node's [age](Node::age), which is used if it is longer than the
//! observed time.

use std::collections::HashMap;
use std::time::Duration;

use super::{EntryState, Node, rules};
use crate::base::clock::Time;
use crate::base::sync::Mutex;

/// The remaining time that we report for another client's node, which has no ttl. This value never
/// counts down.
const FOREIGN_TTL: Duration = Duration::from_secs(10);

/// How long an observation is retained beyond its node's ttl, for callers that retry infrequently.
const GRACE: Duration = Duration::from_secs(60);

/// The maximum number of observed keys. For any additional key, a node expires only if the server
/// removes it or reports its age.
const MAX_KEYS: usize = 50_000;

/// When this process first saw the nodes of other callers.
#[derive(Default)]
pub(super) struct Observations {
    by_key: Mutex<HashMap<String, Observed>>,
    /// For each recently reserved key, the earliest time at which it may be reserved again.
    cooldowns: Mutex<HashMap<String, Time>>,
}

/// The observations of one key.
struct Observed {
    /// The observations, indexed by each node's `name`, `created` and `version` fields. A renewal
    /// changes the version, so it starts a new observation.
    nodes: HashMap<(String, i64, String), Observation>,
    /// When the key may be forgotten.
    until: Time,
}

/// The observation of one version of one node.
#[derive(Clone, Copy)]
struct Observation {
    /// When this version was first seen.
    first: Time,
    /// When the node was first seen to be admitted.
    turn: Option<Time>,
}

impl Observations {
    /// Records `nodes`, which are the front of a key's queue, and returns the remaining time of
    /// each. A node with zero time left may be evicted.
    pub(super) fn remaining(&self, key: &str, nodes: &[Node], now: Time) -> Vec<Duration> {
        let mut by_key = self.by_key.lock();
        let known = by_key.remove(key).map_or_default(|observed| observed.nodes);
        let Some(max_ttl) = nodes.iter().map(|node| node.entry.ttl).max() else {
            return Vec::new();
        };

        let admitted = rules::admitted(nodes.iter().map(|node| node.entry.mode));
        let mut observed = Observed {
            nodes: HashMap::new(),
            until: now.saturating_add(max_ttl).saturating_add(GRACE),
        };
        let mut remaining = Vec::with_capacity(nodes.len());
        for (position, node) in nodes.iter().enumerate() {
            let id = (node.name.clone(), node.created, node.version.clone());
            let mut observation = known.get(&id).copied().unwrap_or(Observation {
                first: now,
                turn: None,
            });
            if position < admitted {
                observation.turn.get_or_insert(now);
            }

            remaining.push(observation.remaining(node, now));
            observed.nodes.insert(id, observation);
        }

        if by_key.len() < MAX_KEYS {
            by_key.insert(key.to_owned(), observed);
        }
        remaining
    }

    /// Records any reservation among a key's nodes, and returns whether a new one may be made.
    ///
    /// Each time a reservation is seen, a cooldown as long as its ttl begins. During the cooldown,
    /// the callers that the reservation blocked can acquire the lock.
    pub(super) fn may_reserve(&self, key: &str, nodes: &[Node]) -> bool {
        let mut cooldowns = self.cooldowns.lock();
        if let Some(node) = nodes.iter().find(|node| node.entry.reserves()) {
            cooldowns.insert(key.to_owned(), Time::after(node.entry.ttl));
        }
        !cooldowns.contains_key(key)
    }

    /// Removes old observations and expired cooldowns.
    pub(super) fn forget_old(&self, now: Time) {
        self.by_key
            .lock()
            .retain(|_, observed| now < observed.until);
        self.cooldowns.lock().retain(|_, until| now < *until);
    }
}

impl Observation {
    fn remaining(self, node: &Node, now: Time) -> Duration {
        let unchanged = node
            .entry
            .ttl
            .saturating_sub(now.saturating_since(self.first).max(node.age));
        match (node.entry.state, self.turn) {
            (EntryState::Foreign, _) => FOREIGN_TTL,
            (EntryState::Waits { patience }, Some(turn)) => {
                unchanged.min(patience.saturating_sub(now.saturating_since(turn)))
            }
            _ => unchanged,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin::coordination::Entry;
    use crate::store::Lock;

    const SECOND: Duration = Duration::from_secs(1);

    fn remaining(seen: &Observations, nodes: &[&Node], at: u32) -> Vec<u64> {
        let nodes: Vec<_> = nodes.iter().copied().cloned().collect();
        seen.remaining("k", &nodes, Time::default().saturating_add(SECOND * at))
            .iter()
            .map(Duration::as_secs)
            .collect()
    }

    fn holder(revision: i64) -> Node {
        Node::new(
            "a".to_owned(),
            Entry::holding(&Lock::new("k", "t", SECOND * 30)),
            1,
            revision,
        )
    }

    #[test]
    fn a_renewal_restarts_the_ttl() {
        let seen = Observations::default();
        for (revision, at, expected) in [(1, 100, 30), (1, 129, 1), (2, 130, 30), (2, 160, 0)] {
            assert_eq!(remaining(&seen, &[&holder(revision)], at), [expected]);
        }
        assert_eq!(
            remaining(
                &seen,
                &[&Node {
                    age: SECOND * 28,
                    ..holder(3)
                }],
                161
            ),
            [2]
        );
    }

    #[test]
    fn a_waiters_patience_starts_when_its_turn_comes() {
        let (seen, lock) = (Observations::default(), Lock::new("k", "u", SECOND));
        let waiter = Node::new(
            "b".to_owned(),
            Entry::waiting(&lock, SECOND * 20, SECOND * 2),
            2,
            2,
        );
        assert_eq!(remaining(&seen, &[&holder(1), &waiter], 0), [30, 20]);
        for (at, expected) in [(10, 2), (11, 1), (12, 0)] {
            assert_eq!(remaining(&seen, &[&waiter], at), [expected]);
        }
    }

    #[test]
    fn a_foreign_node_never_expires() {
        let (seen, node) = (
            Observations::default(),
            Node::new("a".to_owned(), Entry::foreign("other"), 1, 1),
        );
        assert_eq!(
            [
                remaining(&seen, &[&node], 0),
                remaining(&seen, &[&node], 9_000)
            ],
            [[10], [10]]
        );
    }
}
