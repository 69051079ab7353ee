//! How long the nodes of other callers have left, by this process's monotonic clock.
//!
//! A write happens after its caller's lease has begun, and before anybody sees it. So whoever has
//! seen one revision for its ttl knows that the lease is over, whatever the wall clocks say.

use std::collections::HashMap;
use std::time::Duration;

use super::{EntryState, Node, rules};
use crate::clock::Time;
use crate::sync::Mutex;

/// What a refusal reports for the lock of another client, which tells no ttl.
const FOREIGN_TTL: Duration = Duration::from_secs(10);

/// For how long after its ttl a node is remembered, for callers that ask rarely.
const GRACE: Duration = Duration::from_secs(60);

/// The nodes of further keys are left to the server.
const MAX_KEYS: usize = 50_000;

#[derive(Default)]
pub(super) struct Observations {
    by_key: Mutex<HashMap<String, Observed>>,
    /// The keys that have had a reservation, and from when on they may get another one.
    cooldowns: Mutex<HashMap<String, Time>>,
}

struct Observed {
    /// By name, creation and version.
    nodes: HashMap<(String, i64, String), Observation>,
    until: Time,
}

#[derive(Clone, Copy)]
struct Observation {
    first: Time,
    /// When the node was first seen to be admitted.
    turn: Option<Time>,
}

impl Observations {
    /// Notes the front of a key's queue, and returns the time that each of its nodes has left.
    pub(super) fn remaining(&self, key: &str, nodes: &[Node], now: Time) -> Vec<Duration> {
        let mut by_key = self.by_key.lock();
        let known = by_key
            .remove(key)
            .map(|observed| observed.nodes)
            .unwrap_or_default();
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

    /// Notes the reservation among a key's nodes, and returns whether a new one may be made. After
    /// the last sight of one comes a cooldown of its length, in which the callers that were kept
    /// out get in.
    pub(super) fn may_reserve(&self, key: &str, nodes: &[Node]) -> bool {
        let mut cooldowns = self.cooldowns.lock();
        if let Some(node) = nodes.iter().find(|node| node.entry.reserves()) {
            cooldowns.insert(key.to_owned(), Time::after(node.entry.ttl));
        }
        !cooldowns.contains_key(key)
    }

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
    use crate::store::Lock;
    use crate::stores::coordination::Entry;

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
    fn a_renewal_starts_the_ttl_again() {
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
    fn patience_counts_from_the_waiters_turn() {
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
