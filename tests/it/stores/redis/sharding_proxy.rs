//! Tests distlock behind a proxy that shards keys and never returns `CROSSSLOT`, like Envoy. The
//! tests use a fake proxy in front of two real servers.

use distlock::store::{
    Acquired, Answer, Boxed, Lock, Released, Renewed, Store, StoreError, Unsupported,
};
use distlock::{LockStatus, Mode::Read};
use harness::sharding_proxy::{Misrouted, Protocol, shard_of, two_shards};

use super::marks::assert_mark_expires_first;
use super::*;

/// A snippet of `heartbeat.lua`. It can be used to detect heartbeats, because the first heartbeat
/// that is sent to a shard includes the script's source.
const HEARTBEAT_SCRIPT: &str = "function keep(lock, queue, reservation";

struct Sharded {
    url: String,
    shards: [Server; 2],
    misrouted: Misrouted,
}

impl Sharded {
    /// Starts two servers and the proxy. The proxy stops when the test's runtime shuts down.
    async fn start(protocol: &str) -> Sharded {
        let shards = [Server::start().await, Server::start().await];
        let misrouted = Misrouted::default();
        let spoken = match protocol {
            "resp2" => Protocol::Resp2,
            _ => Protocol::Resp3,
        };
        let addresses = shards.each_ref().map(Server::address);
        let address = two_shards(addresses, spoken, misrouted.clone()).await;

        Sharded {
            url: format!("redis://{address}?protocol={protocol}"),
            shards,
            misrouted,
        }
    }

    fn home(&self, key: &str) -> &Server {
        &self.shards[shard_of(&redis_key(key))]
    }

    fn assert_nothing_was_misrouted(&self) {
        let misrouted = self.misrouted.lock().unwrap();
        assert!(misrouted.is_empty(), "{:?}", misrouted.first());
    }
}

fn orders(count: u32) -> Vec<String> {
    (0..count).map(|order| format!("order:{order}")).collect()
}

#[rstest]
#[tokio::test]
async fn a_multi_key_lock_holds_all_of_its_keys_across_shards(
    #[values("resp2", "resp3")] protocol: &str,
) {
    let proxy = Sharded::start(protocol).await;
    let (locks, other) = (connect(&proxy.url).await, connect(&proxy.url).await);
    // The last two keys hash to the same Redis Cluster slot, but the proxy puts them on different
    // shards.
    let mut keys = orders(6);
    keys.extend(["order:198", "order:2160"].map(String::from));

    let guard = hold(locks.lock_all(&keys).fencing_token(true)).await;
    for key in &keys {
        expect_busy(other.lock(key)).await;
    }
    release(guard).await;
    release(hold(other.lock_all(&keys).mode(Read)).await).await;
    proxy.assert_nothing_was_misrouted();
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn locks_on_different_shards_are_all_renewed(#[values("resp2", "resp3")] protocol: &str) {
    let proxy = Sharded::start(protocol).await;
    let locks = connect(&proxy.url).await;
    let keys = orders(8);
    let ttl = 3 * SHORT_TTL;
    let guards = join_all(keys.iter().map(|key| hold(locks.lock(key).ttl(ttl)))).await;

    join_all(keys.iter().map(|key| until_renewed(proxy.home(key), key))).await;
    join_all(guards.into_iter().map(release)).await;
    proxy.assert_nothing_was_misrouted();
}

#[rstest]
#[tokio::test]
async fn waiter_heartbeats_reach_the_right_shards(#[values("resp2", "resp3")] protocol: &str) {
    let proxy = Sharded::start(protocol).await;
    let (locks, other) = (connect(&proxy.url).await, connect(&proxy.url).await);
    let keys = orders(40);
    let guards = join_all(keys.iter().map(|key| hold(locks.lock(key).ttl(FOREVER)))).await;

    let monitors = join_all(proxy.shards.iter().map(Server::monitor)).await;
    let waits = keys.iter().map(|key| other.lock(key).wait(FOREVER));
    let waiters: Vec<_> = waits.map(|wait| tokio::spawn(wait.acquire())).collect();
    for monitor in &monitors {
        eventually("a round of heartbeats", async || {
            monitor.count(&[HEARTBEAT_SCRIPT]).await > 0
        })
        .await;
    }

    waiters.iter().for_each(JoinHandle::abort);
    join_all(guards.into_iter().map(release)).await;
    proxy.assert_nothing_was_misrouted();
}

#[rstest]
#[tokio::test]
async fn at_most_once_calls_run_only_once_behind_a_sharding_proxy(
    #[values("resp2", "resp3")] protocol: &str,
) {
    let proxy = Sharded::start(protocol).await;
    let locks = connect(&proxy.url).await;
    let keys = orders(32);

    for charged in join_all(keys.iter().map(|key| charge(&locks, key, 1))).await {
        assert_eq!(charged, 1);
    }
    for key in &keys {
        assert_eq!(charge(&locks, key, 2).await, 1, "{key}");
    }
    proxy.assert_nothing_was_misrouted();
}

async fn charge(locks: &LockManager, key: &str, receipt: u32) -> u32 {
    let request = locks
        .lock(key)
        .idempotent(FOREVER)
        .name("work")
        .at_most_once();
    let charged = request.run(async { Ok::<_, LockError>(receipt) });
    charged.await.unwrap()
}

#[tokio::test]
async fn the_error_for_a_rejected_hello_suggests_the_protocol_parameter() {
    let proxy = Sharded::start("resp2").await;
    let url = proxy.url.replace("?protocol=resp2", "");

    let error = builder(url).build().await.unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains("`?protocol=resp2`"),
        "{error}"
    );
}

#[rstest]
#[tokio::test]
async fn an_upstream_failure_leaves_no_lock(#[values(Plain, Mode::Read)] mode: Mode) {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let shards = [link.address(), link.address()];
    let address = two_shards(shards, Protocol::Resp2, Misrouted::default()).await;
    let locks = connect(&format!("redis://{address}?protocol=resp2")).await;
    release(hold(mode.lock(&locks, "warm-up")).await).await;

    link.arm(&redis_key("k"), 0, Trip::LoseReply(Duration::ZERO));
    let error = mode.lock(&locks, "k").acquire().await.unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("upstream failure"),
        "{error}"
    );

    // The lock can't expire during the test, so it is free only if it was released.
    until_free(&server, "k").await;
}

/// The proxy answers the lock request itself, so any command for this key that reaches the server
/// must be the release.
#[tokio::test]
#[ignore = "races a clock"]
async fn an_unrecognized_error_is_permanent_and_triggers_a_release() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let locks = connect_fail_fast(&link.url()).await;
    let monitor = server.monitor().await;

    let failure = Trip::Answer(|_| b"-ERR the backend went away\r\n".into());
    link.arm(&redis_key("k"), 0, failure);
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(!error.is_transient(), "{error}");

    eventually("a release", async || {
        !commands_for(&monitor, "k").await.is_empty()
    })
    .await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn redlock_sends_a_release_after_an_unrecognized_error_reply() {
    let servers = tokio::join!(Server::start(), Server::start(), Server::start());
    let servers = <[Server; 3]>::from(servers);
    let links = join_all(servers.iter().map(Proxy::start)).await;
    let builder = LockManager::builder().redlock(links.iter().map(Proxy::url));
    let locks = builder.build().await.unwrap();
    let monitor = servers[0].monitor().await;

    for link in &links {
        let failure = Trip::Answer(|_| b"-ERR the backend went away\r\n".into());
        link.arm(&redis_key("k"), 0, failure);
    }
    locks.lock("k").acquire().await.unwrap_err();

    links[0].tripped(1).await;
    eventually("a release", async || {
        !commands_for(&monitor, "k").await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_listing_error_mentions_the_proxy_and_leaks_no_keys() {
    let proxy = Sharded::start("resp2").await;
    let locks = connect(&proxy.url).await;
    let _guard = hold(locks.lock("customer:ada")).await;

    let error = locks.list("").into_vec().await.unwrap_err();
    let text = error.to_string();
    assert!(
        !error.is_transient() && text.contains("sharding proxy") && !text.contains("ada"),
        "{text}"
    );
}

/// A wrapper that forwards only the methods that an at-most-once call needs.
#[derive(Debug)]
struct Wrapper {
    inner: Arc<dyn Store>,
}

impl Store for Wrapper {
    harness::forward_store!(inner: acquire, renew, release, result);
    harness::forward_store!(inner: check, connect, capabilities, ping, forget, replace_result, status);
}

/// Makes an at-most-once call for `k` through a wrapped store, and returns a lock manager that uses
/// the store directly.
async fn charge_through_a_wrapper(url: &str) -> LockManager {
    let locks = connect(url).await;
    let inner = locks.store();
    let wrapped = LockManager::builder().store(Wrapper { inner });
    let wrapped = wrapped.ttl(FOREVER).command_timeout(LONG);
    charge(&wrapped.build().await.unwrap(), "k", 1).await;
    locks
}

/// Behind a proxy, an at-most-once call's in-progress marker and its result may be on different
/// shards. If the marker were deleted and a failover then lost the result, nothing would stop the
/// work from being repeated.
#[rstest]
#[tokio::test]
async fn a_wrapped_store_keeps_the_in_progress_marker_behind_a_proxy(
    #[values("resp2", "resp3")] protocol: &str,
) {
    let proxy = Sharded::start(protocol).await;
    let locks = charge_through_a_wrapper(&proxy.url).await;
    assert_mark_expires_first(&locks, "k").await;
    assert_eq!(charge(&locks, "k", 2).await, 1);
}

#[tokio::test]
async fn a_wrapped_store_deletes_the_in_progress_marker_without_a_proxy() {
    let server = Server::start().await;
    charge_through_a_wrapper(&server.url()).await;
    assert_eq!(server.keys().await, [result_of("k")]);
}
