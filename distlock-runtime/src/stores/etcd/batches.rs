//! Which of the queued requests go into the next transaction.
//!
//! etcd evaluates all comparisons of a transaction before its first write, so two callers of one
//! key would both find it free. And a release must not overtake the request that it undoes. So
//! requests that conflict are never in flight together.
//!
//! A key gets only one new node per transaction. Such requests come last, or a crowd that retries
//! would keep the holder from renewing.

use std::collections::{HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

/// A transaction may have 128 operations, with those that are nested in one of them.
const MAX_OPERATIONS: usize = 120;

/// etcd takes 1.5 MiB.
const MAX_BYTES: usize = 1 << 20;

/// What a request needs for itself: a whole key, or one node. A collision of the hashes only delays
/// a request.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    key: u64,
    node: Option<u64>,
    pub(super) kind: RequestKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// Renewals have a queue of their own, so that they wait for no other request. Each compares
    /// the revision of its node, so they may also overtake each other.
    Renewal,
    Creation,
    Other,
}

pub(super) struct Queued<T> {
    pub(super) scope: Scope,
    pub(super) operation_count: usize,
    pub(super) bytes: usize,
    pub(super) request: T,
}

/// First the other requests, then those that create a node. Each part is FIFO.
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

    /// A read conflicts only with requests for the whole key.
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

#[derive(Default)]
struct BusyScopes {
    keys: HashSet<u64>,
    scopes: HashSet<(u64, Option<u64>)>,
}

impl BusyScopes {
    /// Returns whether the scope was free.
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

    /// Takes the next batch. It is empty if every request conflicts with one in flight.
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
    fn a_renewal_passes_new_callers_of_its_key() {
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
    fn a_batch_is_bounded() {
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
