//! Chooses which queued requests go into the next etcd transaction.
//!
//! Each request has a [`Scope`], which is either a whole lock key or one of its nodes. Two requests
//! conflict if they are for the same node, or if they are for the same key and either of them needs
//! the whole key.
//!
//! # Invariants
//!
//! - Conflicting requests never share a transaction. etcd evaluates all of a transaction's
//!   comparisons before its first write, so two callers would both find the same key free.
//! - Conflicting requests from the same queue are never in flight at the same time, except for
//!   renewals. Otherwise, a release could overtake the request that it undoes.
//! - Conflicting requests with the same priority are sent in FIFO order.
//!
//! # Steps
//!
//! 1. Mark the scopes of the requests in flight as busy.
//! 2. Go through the queue and take each request whose scope is free. Mark each request's scope as
//!    busy even if the request was skipped, so that no later request can overtake it.
//! 3. Stop when the transaction is full.
//!
//! A request that creates a node needs the whole key, so each transaction creates at most one node
//! per key. These requests have a lower priority than all others, because a crowd of retrying
//! callers would otherwise starve the holder's requests for that key.

use std::collections::{HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

/// The maximum number of top-level operations in a transaction. By default, etcd allows 128, but
/// that total includes the operations nested inside a top-level operation.
const MAX_OPERATIONS: usize = 120;

/// The limit on the size of a transaction. etcd allows 1.5 MiB by default.
const MAX_BYTES: usize = 1 << 20;

/// The data that a request needs exclusive access to: a whole key, or one node. Both are stored as
/// hashes. A collision only delays a request.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    key: u64,
    /// `None` for the whole key.
    node: Option<u64>,
    pub(super) kind: RequestKind,
}

/// The class of a request, which decides its queue and its priority.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// A renewal that doesn't save a result. These renewals have their own queue, so they never
    /// wait for other requests. They can also overtake each other, which is safe because each
    /// checks its node's revision.
    Renewal,
    /// A request that creates a node.
    Creation,
    Other,
}

/// A queued request, with the information needed to assign it to a batch.
pub(super) struct Queued<T> {
    pub(super) scope: Scope,
    pub(super) operation_count: usize,
    pub(super) bytes: usize,
    pub(super) request: T,
}

/// The unsent requests, in two FIFO queues ordered by priority. Requests that create a node go into
/// the second queue, and all other requests go into the first.
pub(super) struct Queue<T>([VecDeque<Queued<T>>; 2]);

impl Scope {
    pub(super) fn key(key: &str) -> Scope {
        Scope {
            key: hash(key),
            node: None,
            kind: RequestKind::Other,
        }
    }

    pub(super) fn new_node(key: &str) -> Scope {
        Scope {
            kind: RequestKind::Creation,
            ..Scope::key(key)
        }
    }

    pub(super) fn node(key: &str, name: &str) -> Scope {
        Scope {
            node: Some(hash(name)),
            ..Scope::key(key)
        }
    }

    /// Returns the scope of a read. It names a random node, so that it conflicts only with requests
    /// for the whole key.
    pub(super) fn read(key: &str) -> Scope {
        Scope {
            node: Some(fastrand::u64(..)),
            ..Scope::key(key)
        }
    }
}

fn hash(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

/// The keys and nodes that earlier requests have claimed. A request that conflicts with any of them
/// can't join the next batch.
#[derive(Default)]
struct BusyScopes {
    /// The keys of all `scopes`.
    keys: HashSet<u64>,
    scopes: HashSet<(u64, Option<u64>)>,
}

impl BusyScopes {
    /// Marks a scope as busy. Returns whether it was free.
    fn take(&mut self, Scope { key, node, .. }: Scope) -> bool {
        let is_whole_key_taken = self.scopes.contains(&(key, None));
        let is_new_key = self.keys.insert(key);
        let is_new_scope = self.scopes.insert((key, node));

        if node.is_none() {
            is_new_key
        } else {
            is_new_scope && !is_whole_key_taken
        }
    }
}

impl<T> Queue<T> {
    pub(super) fn new() -> Queue<T> {
        Queue(Default::default())
    }

    pub(super) fn push(&mut self, request: Queued<T>) {
        let [others, creations] = &mut self.0;
        if request.scope.kind == RequestKind::Creation {
            creations
        } else {
            others
        }
        .push_back(request);
    }

    /// Removes and returns the requests for the next transaction. The batch is empty if every
    /// queued request must wait for a request in flight to finish.
    pub(super) fn next_batch(&mut self, in_flight: impl Iterator<Item = Scope>) -> Vec<Queued<T>> {
        let mut taken = BusyScopes::default();
        for scope in in_flight {
            taken.take(scope);
        }

        let mut batch = Vec::new();
        let mut operations = 0;
        let mut bytes = 0;
        for queue in &mut self.0 {
            let mut skipped = Vec::new();
            let mut is_full = false;
            while !is_full && let Some(next) = queue.pop_front() {
                // The first request always fits, so that an oversized request is still sent on its
                // own.
                is_full = !batch.is_empty()
                    && (operations + next.operation_count > MAX_OPERATIONS
                        || bytes + next.bytes > MAX_BYTES);
                if !is_full && taken.take(next.scope) {
                    operations += next.operation_count;
                    bytes += next.bytes;
                    batch.push(next);
                } else {
                    skipped.push(next);
                }
            }

            while let Some(request) = skipped.pop() {
                queue.push_front(request);
            }
            if is_full {
                break;
            }
        }

        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batches(requests: &[(Scope, usize)], in_flight: &[Scope]) -> Vec<Vec<usize>> {
        let mut queue = Queue::new();
        for (request, &(scope, bytes)) in requests.iter().enumerate() {
            queue.push(Queued {
                scope,
                operation_count: 1,
                bytes,
                request,
            });
        }
        let next =
            || Some(queue.next_batch(in_flight.iter().copied())).filter(|batch| !batch.is_empty());
        std::iter::from_fn(next)
            .map(|batch| batch.iter().map(|queued| queued.request).collect())
            .collect()
    }

    #[test]
    fn conflicting_requests_keep_their_order() {
        let (a, b, one, two) = (
            Scope::key("a"),
            Scope::key("b"),
            Scope::node("a", "1"),
            Scope::node("a", "2"),
        );
        let requests = [one, two, Scope::read("a"), one, a, two, b, a].map(|scope| (scope, 0));
        assert_eq!(
            batches(&requests, &[]),
            [vec![0, 1, 2, 6], vec![3], vec![4], vec![5], vec![7]]
        );
        assert_eq!(batches(&requests, &[a]), [[6]]);
    }

    #[test]
    fn a_renewal_overtakes_new_callers_for_its_key() {
        let requests = [
            Scope::new_node("a"),
            Scope::new_node("a"),
            Scope::new_node("b"),
            Scope::node("a", "1"),
        ]
        .map(|scope| (scope, 0));
        assert_eq!(batches(&requests, &[]), [vec![3, 2], vec![0], vec![1]]);
    }

    #[test]
    fn batches_are_limited_by_count_and_size() {
        let sizes = |count, bytes| {
            let requests: Vec<_> = (0..count).map(|_| (Scope::read("a"), bytes)).collect();
            batches(&requests, &[])
                .iter()
                .map(Vec::len)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            [sizes(130, 1), sizes(3, 400_000), sizes(2, 1_100_000)],
            [[120, 10], [2, 1], [1, 1]]
        );
    }
}
