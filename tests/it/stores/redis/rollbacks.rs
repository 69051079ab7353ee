//! Checks on the wire that a call never acquires a lock with a token that it has released. If it
//! did, a delayed copy of the release could free the lock while the call's function runs.

use std::slice::from_ref;
use std::sync::atomic::{AtomicBool, Ordering};

use distlock::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, Released, Renewed, Store, StoreError, Unsupported,
    one_by_one,
};
use harness::monitor::Monitor;

use super::*;

#[derive(Clone, Copy, Debug)]
enum Strategy {
    Retry,
    Wait,
}

impl Strategy {
    fn start(self, request: LockRequest) -> JoinHandle<Result<LockGuard, LockError>> {
        let request = match self {
            Strategy::Retry => request.retry(u32::MAX),
            Strategy::Wait => request.wait(FOREVER),
        };
        tokio::spawn(request.backoff(fast_backoff()).acquire())
    }
}

/// Follows the commands for a lock that only one call is using, so that every `SET` succeeds.
struct Wire<'a> {
    monitor: Monitor<'a>,
    name: String,
}

impl<'a> Wire<'a> {
    async fn watch(server: &'a Server, key: &str) -> Wire<'a> {
        Wire {
            monitor: server.monitor().await,
            name: format!("\"{}\"", redis_key(key)),
        }
    }

    /// Returns how many tokens have been released. Panics if one of them set the key again.
    async fn count_releases(&self) -> usize {
        let mut released = Vec::new();
        let mut holder = None;
        for line in self.monitor.lines_with(&[&self.name]).await {
            let line = line.to_lowercase();
            if let Some((_, value)) = line.split_once(&format!("\"set\" {} \"", self.name)) {
                let token = value[..36].to_owned();
                assert!(!released.contains(&token), "a released token: {line}");
                holder = Some(token);
            }

            // A script's `DEL` doesn't name the token, but a native compare-and-delete does.
            let frees = |token: &mut String| {
                line.contains("\"del\"") || line.contains("] \"del") && line.contains(&**token)
            };
            released.extend(holder.take_if(frees));
        }
        released.len()
    }

    async fn until_releases(&self, count: usize) {
        eventually("a rollback", async || self.count_releases().await >= count).await;
    }

    /// Waits until `call` has its locks, and checks all of its requests.
    async fn check(&self, call: JoinHandle<Result<LockGuard, LockError>>) {
        let _guard = soon("the locks", call).await.unwrap().unwrap();
        self.count_releases().await;
    }
}

/// Requests two keys while `busy` is held. The store must acquire `free` first, on `server`.
async fn contend(strategy: Strategy, locks: &LockManager, server: &Server, keys: [&str; 2]) {
    let [free, busy] = keys;
    let wire = Wire::watch(server, free).await;
    let holder = hold(locks.lock(busy)).await;
    expect_busy(locks.lock_all(keys).retry(2).backoff(fast_backoff())).await;
    wire.until_releases(3).await;

    let call = strategy.start(locks.lock_all(keys));
    wire.until_releases(4).await;
    release(holder).await;
    wire.check(call).await;
}

#[rstest]
#[tokio::test]
async fn a_refused_call_changes_its_token_in_a_cluster(
    #[values(Strategy::Retry, Strategy::Wait)] strategy: Strategy,
) {
    let cluster = Cluster::start(3, 0).await;
    let locks = connect(&cluster.url()).await;
    let (free, busy) = (cluster.key_at(0).await, cluster.key_at(2).await);
    contend(strategy, &locks, &cluster.nodes[0], [&free, &busy]).await;
}

#[rstest]
#[tokio::test]
async fn a_refused_call_changes_its_token_with_resp2(
    #[values(Strategy::Retry, Strategy::Wait)] strategy: Strategy,
) {
    let server = Server::start().await;
    let locks = connect(&format!("{}?protocol=resp2", server.url())).await;
    // The key `b` has a lower slot than `c`.
    contend(strategy, &locks, &server, ["b", "c"]).await;
}

#[rstest]
#[tokio::test]
async fn a_call_changes_its_token_after_a_later_slot_fails(
    #[values(Strategy::Retry, Strategy::Wait)] strategy: Strategy,
) {
    let cluster = Cluster::start_with(3, 0, Server::options().linked()).await;
    let locks = builder(format!("redis-cluster://{}", cluster.nodes[0].announced()));
    let locks = locks.command_timeout(TIMEOUT).build().await.unwrap();
    let keys = [cluster.key_at(0).await, cluster.key_at(2).await];
    let wire = Wire::watch(&cluster.nodes[0], &keys[0]).await;

    let link = cluster.nodes[2].link().unwrap();
    link.arm(&redis_key(&keys[1]), 0, Trip::Silence);
    let call = strategy.start(locks.lock_all(&keys));
    wire.until_releases(1).await;
    wire.check(call).await;
}

#[rstest]
#[tokio::test]
async fn a_call_changes_its_token_after_too_few_replicas_confirm(
    #[values(Strategy::Retry, Strategy::Wait)] strategy: Strategy,
    #[values(&["a"][..], &["a", "b"][..])] keys: &[&str],
    #[values(false, true)] is_contended: bool,
) {
    let servers = followed(1, Server::options()).await;
    let (primary, replica) = (&servers[0], &servers[1]);
    let locks = builder(primary.url()).replica_acks(1);
    let locks = locks.command_timeout(TIMEOUT).build().await.unwrap();
    let request = locks.lock_all(keys.iter().copied());

    // After a refusal, a waiting call acquires its locks through the queue.
    let holder = if is_contended {
        Some(hold(connect(&primary.url()).await.lock("a")).await)
    } else {
        None
    };
    replica.freeze();
    let call = strategy.start(request);
    if let Some(holder) = holder {
        if let Strategy::Wait = strategy {
            until_waiters(primary, "a", 1).await;
        }
        release(holder).await;
    }

    let wire = Wire::watch(primary, "a").await;
    wire.until_releases(2).await;
    replica.thaw();
    wire.check(call).await;
}

/// A custom store that acquires one key at a time, and can fail the request for `c`.
#[derive(Debug)]
struct OneByOne {
    inner: Arc<dyn Store>,
    is_failing: AtomicBool,
    /// Whether to return the capabilities of the inner store, which acquires keys atomically.
    has_shard: bool,
}

impl Store for OneByOne {
    harness::forward_store!(inner: connect, check);

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        one_by_one(self, locks, move |lock| async move {
            if lock.key == "c" && self.is_failing.load(Ordering::Relaxed) {
                return Err(StoreError::transient("no connection"));
            }
            self.inner.acquire(from_ref(lock)).await
        })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        self.inner.renew(locks, answer)
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        self.inner.release(locks, answer)
    }

    fn capabilities(&self, key: &str) -> Capabilities<'_> {
        if self.has_shard {
            self.inner.capabilities(key)
        } else {
            Capabilities::standalone(self)
        }
    }
}

#[rstest]
#[tokio::test]
async fn a_call_changes_its_token_even_if_a_wrapper_seems_to_be_atomic(
    #[values(Strategy::Retry, Strategy::Wait)] strategy: Strategy,
) {
    let server = Server::start().await;
    let store = OneByOne {
        inner: connect(&server.url()).await.store(),
        is_failing: false.into(),
        has_shard: true,
    };
    let locks = base_builder().store(store).build().await.unwrap();
    contend(strategy, &locks, &server, ["b", "c"]).await;
}

#[rstest]
#[tokio::test]
async fn a_call_changes_its_token_after_one_by_one_rolls_back(
    #[values(Strategy::Retry, Strategy::Wait)] strategy: Strategy,
    #[values(false, true)] is_failing: bool,
) {
    let server = Server::start().await;
    let redis = connect(&server.url()).await;
    let store = Arc::new(OneByOne {
        inner: redis.store(),
        is_failing: is_failing.into(),
        has_shard: false,
    });
    let locks = base_builder().store(store.clone()).build().await.unwrap();
    if !is_failing {
        return contend(strategy, &locks, &server, ["b", "c"]).await;
    }

    let wire = Wire::watch(&server, "b").await;
    let call = strategy.start(locks.lock_all(["b", "c"]));
    wire.until_releases(2).await;
    store.is_failing.store(false, Ordering::Relaxed);
    wire.check(call).await;
}
