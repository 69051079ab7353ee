//! Tests in which the store's host name moves to a new address, flaps, rotates or fails to resolve.
//! The fake resolver returns the same answer until a test changes it, like a DNS cache.

use std::net::Ipv4Addr;

use harness::proxy::{Proxy, Way};
use harness::server::free_port;
use tempfile::NamedTempFile;

use super::*;
use crate::resolver::Name;

tests![
    a_process_switches_to_the_new_server_after_a_dns_change(Proxies, Clock),
    an_idle_process_switches_to_the_new_cluster_after_a_dns_change(Proxies),
    a_process_keeps_using_the_primary_while_dns_flaps_between_primary_and_replica(Proxies, Clock),
    a_process_finds_the_new_primary_while_dns_flaps(Proxies, Clock),
    calls_succeed_when_dns_moves_to_another_address_of_the_same_server(Servers, Results, Clock),
    lock_survives_round_robin_dns_and_a_resolver_outage(Proxies, Clock),
    stale_address_is_not_reused_after_the_dns_record_is_removed(Proxies, Clock)
];

const ADDRESSES: [Ipv4Addr; 4] = [
    Ipv4Addr::new(127, 0, 0, 2),
    Ipv4Addr::new(127, 0, 0, 3),
    Ipv4Addr::new(127, 0, 0, 4),
    Ipv4Addr::new(127, 0, 0, 5),
];

/// How often a process resolves its host names again.
const LOOKUP_PERIOD: Duration = Duration::from_secs(5);

/// Returns the servers' addresses in a URL.
fn hosts(url: &str) -> Vec<&str> {
    url.split(['/', '@', ',', '?', '&', '#'])
        .filter(|part| part.starts_with("127.0.0.1:"))
        .collect()
}

/// Starts proxies that make the servers in `urls[i]` reachable at `ADDRESSES[i]`. Every address
/// uses the same ports. Returns the proxies, and the first URL with its hosts replaced by `name`.
async fn by_name(name: &Name, urls: &[String]) -> (String, Vec<Proxy>) {
    let (mut named, mut proxies) = (urls[0].clone(), Vec::new());
    for (index, host) in hosts(&urls[0]).into_iter().enumerate() {
        let port = free_port();
        for (url, address) in urls.iter().zip(ADDRESSES) {
            let server = hosts(url)[index].to_owned();
            proxies.push(Proxy::start_at((address, port).into(), server).await);
        }
        named = named.replace(host, &format!("{}:{port}", name.0));
    }
    (named, proxies)
}

/// Makes the first URL also trust the second URL's certificate authority, if both have one. Returns
/// a new file with both certificates, because other tests may be reading the originals.
fn share_trust(urls: &mut [String; 2]) -> Option<NamedTempFile> {
    let (start, ours) = urls[0].split_once("cacert=")?;
    let (_, theirs) = urls[1].split_once("cacert=")?;

    let both = [ours, theirs].map(|path| std::fs::read(path).unwrap());
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, both.concat()).unwrap();

    urls[0] = format!("{start}cacert={}", file.path().display());
    Some(file)
}

/// The old servers keep running and the connections to them stay open, but the process must still
/// switch to the new servers.
async fn a_process_switches_to_the_new_server_after_a_dns_change(cx: &Context) {
    let new = cx.on_other_servers().await;
    let (name, mut urls) = (Name::new(ADDRESSES[0]), [cx.url(), new.url()]);
    let _authorities = share_trust(&mut urls);
    let (url, _proxies) = by_name(&name, &urls).await;
    let locks = cx.builder_at(&url).owner("old").build().await.unwrap();
    let call = Call::start(locks.lock("k").ttl(SHORT_TTL)).await;
    assert_eq!(refused(cx.other.lock("k")).await, "old");

    name.answer(&ADDRESSES[1..2]);
    let successor = hold(new.other.lock("k")).await;
    lost(call.ended().await);
    until("the old process to see the new holder", async || {
        let outcome = locks.lock("k").ttl(SHORT_TTL).acquire().await;
        matches!(outcome, Err(LockError::Busy { holder, .. }) if holder == "other")
    })
    .await;
    drop(successor);
    let request = locks.lock("k").wait(LONG).fencing_token(true);
    under(request, async {
        assert_eq!(refused(new.other.lock("k")).await, "old");
    })
    .await;
}

/// This test only applies to Redis Cluster, whose nodes are reached by IP address and aren't
/// monitored while the process is idle.
async fn an_idle_process_switches_to_the_new_cluster_after_a_dns_change(cx: &Context) {
    if !cx.url().starts_with("redis-cluster") {
        return;
    }

    let new = cx.on_other_servers().await;
    let name = Name::new(ADDRESSES[0]);
    let (url, _proxies) = by_name(&name, &[cx.url(), new.url()]).await;
    let locks = cx.builder_at(&url).build().await.unwrap();
    let _successor = hold(new.other.lock("k")).await;

    // Sleep here and below, because the test can't observe when the process becomes idle or when it
    // notices the DNS change.
    sleep(3 * LOOKUP_PERIOD).await;
    name.answer(&ADDRESSES[1..2]);
    until("a lookup", async || name.lookups() > 0).await;
    sleep(LOOKUP_PERIOD).await;
    assert_eq!(refused(locks.lock("k")).await, "other");
}

/// Switches `name` back and forth between `addresses` for 30 s. Each phase is long enough for the
/// process to resolve the name.
async fn swing(name: &Name, addresses: [Ipv4Addr; 2]) {
    for address in addresses.into_iter().cycle().take(4) {
        name.answer(&[address]);
        // Keep returning this address for longer than the interval between lookups.
        sleep(LOOKUP_PERIOD * 3 / 2).await;
    }
}

/// Makes calls until `event` completes. Each call runs on a new runtime, so on some stores it needs
/// a new connection.
async fn call_during(locks: &LockManager, event: impl Future<Output = ()>) {
    let call = async || {
        let request = locks.lock("other").wait(LONG).ttl(SHORT_TTL);
        let on_new_runtime = || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(under(request, yield_now()));
        };
        tokio::task::spawn_blocking(on_new_runtime).await.unwrap();
    };
    let mut event = std::pin::pin!(event);
    while tokio::time::timeout(LOOKUP_PERIOD / 5, &mut event)
        .await
        .is_err()
    {
        call().await;
    }
}

async fn a_process_keeps_using_the_primary_while_dns_flaps_between_primary_and_replica(
    cx: &Context,
) {
    let replica = cx.on_other_servers().await;
    let (name, mut urls) = (Name::new(ADDRESSES[0]), [cx.url(), replica.url()]);
    let _authorities = share_trust(&mut urls);
    let (url, _proxies) = by_name(&name, &urls).await;
    let locks = cx.builder_at(&url).build().await.unwrap();
    let call = Call::start(locks.lock("k").ttl(SHORT_TTL)).await;
    replica.servers().demote().await;
    // Give the process time to connect to the sentinels. It only connects on its first poll, which
    // happens after a second.
    name.answer(&ADDRESSES[..1]);
    until("a lookup", async || name.lookups() > 0).await;
    sleep(LOOKUP_PERIOD / 2).await;

    // This phase is long enough for the lease to expire if it isn't renewed.
    name.answer(&ADDRESSES[1..2]);
    call_during(&locks, sleep(LOOKUP_PERIOD + SHORT_TTL)).await;
    call_during(&locks, swing(&name, [ADDRESSES[0], ADDRESSES[1]])).await;
    name.answer_with_all(&[ADDRESSES[1], ADDRESSES[0]]);
    call_during(&locks, sleep(LOOKUP_PERIOD / 2)).await;
    assert_eq!(call.finish().await.unwrap(), 7);
}

async fn a_process_finds_the_new_primary_while_dns_flaps(cx: &Context) {
    let old = cx.on_other_servers().await;
    let (name, mut urls) = (Name::new(ADDRESSES[0]), [old.url(), cx.url()]);
    let _authorities = share_trust(&mut urls);
    let (url, _proxies) = by_name(&name, &urls).await;
    let builder = cx.builder_at(&url).owner("moved");
    let locks = builder
        .command_timeout(SHORT_TTL / 2)
        .build()
        .await
        .unwrap();
    under(locks.lock("before").wait(LONG), yield_now()).await;
    old.servers().demote().await;

    name.answer(&ADDRESSES[1..2]);
    let call = Call::start(locks.lock("k").ttl(SHORT_TTL).wait(LONG)).await;
    call_during(&locks, swing(&name, [ADDRESSES[0], ADDRESSES[1]])).await;
    assert_eq!(refused(cx.other.lock("k")).await, "moved");
    assert_eq!(call.finish().await.unwrap(), 7);
}

/// Every address change happens while calls are in flight. Those calls must succeed without the
/// `retry` option.
async fn calls_succeed_when_dns_moves_to_another_address_of_the_same_server(cx: &Context) {
    let name = Name::new(ADDRESSES[0]);
    let (url, proxies) = by_name(&name, &ADDRESSES.map(|_| cx.url())).await;
    for proxy in &proxies {
        proxy.delay(Way::Replies, Duration::from_millis(20));
    }
    let locks = cx.builder_at(&url).build().await.unwrap();
    let moves = async {
        for address in &ADDRESSES[1..] {
            name.answer(&[*address]);
            sleep(LOOKUP_PERIOD * 5 / 4).await;
        }
    };
    let moves = moves.shared();
    let pay_again_and_again = async |task: u32| {
        for order in 0.. {
            let request = || locks.lock(format!("{task}:{order}"));
            assert_eq!(pay(request(), returns(1)).await.unwrap(), 1);
            assert_eq!(pay(request(), returns(2)).await.unwrap(), 1);
            if moves.peek().is_some() {
                return;
            }
        }
    };
    tokio::join!(moves.clone(), join_all((0..2).map(pay_again_and_again)));
}

async fn lock_survives_round_robin_dns_and_a_resolver_outage(cx: &Context) {
    let name = Name::new(ADDRESSES[0]);
    let (url, _proxies) = by_name(&name, &ADDRESSES.map(|_| cx.url())).await;
    let locks = cx.builder_at(&url).build().await.unwrap();
    let call = Call::start(locks.lock("k").ttl(SHORT_TTL)).await;
    for answers in [&ADDRESSES[..], &[]] {
        name.answer(answers);
        until("a lookup", async || name.lookups() > 0).await;
        // Wait long enough for the lease to expire if it isn't renewed.
        sleep(SHORT_TTL).await;
        assert!(call.body.is_running(), "{answers:?}");
        under(locks.lock("other").wait(LONG), yield_now()).await;
    }
    assert_eq!(call.finish().await.unwrap(), 7);
}

/// The server dies, its DNS record is removed, and an unrelated server takes over its address.
async fn stale_address_is_not_reused_after_the_dns_record_is_removed(cx: &Context) {
    let unrelated = cx.on_other_servers().await;
    let _held = hold(unrelated.other.lock("k")).await;
    let (name, mut urls) = (Name::new(ADDRESSES[0]), [cx.url(), unrelated.url()]);
    let _authorities = share_trust(&mut urls);
    let (url, proxies) = by_name(&name, &urls[..1]).await;
    let locks = cx.builder_at(&url).build().await.unwrap();

    name.answer(&[]);
    join_all(proxies.iter().map(Proxy::refuse)).await;
    until("the server's connections to end", async || {
        proxies.iter().all(|proxy| proxy.open_connections() == 0)
    })
    .await;
    // Give the client time to notice that its idle connections were closed. The test can't observe
    // when that happens.
    sleep(LOOKUP_PERIOD / 2).await;

    let mut successors = Vec::new();
    for (proxy, host) in proxies.iter().zip(hosts(&urls[1])) {
        let address = proxy.address().parse().unwrap();
        successors.push(Proxy::start_at(address, host.to_owned()).await);
    }

    // The key is only held on the unrelated server, so a `Busy` error would show that the process
    // uses that server. A success is allowed, because Sentinel and Cluster use the name only for
    // discovery and may still reach the original servers.
    for _ in 0..5 {
        // Use a new runtime to force a new connection. A call on the test's runtime would first
        // have to discard that runtime's dead connection.
        let request = locks.lock("k").ttl(SHORT_TTL);
        let on_new_runtime = || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(async { request.acquire().await?.release().await })
        };
        let outcome = tokio::task::spawn_blocking(on_new_runtime).await.unwrap();
        assert!(
            !matches!(outcome, Err(LockError::Busy { holder, .. }) if holder == "other"),
            "the unrelated server is in use"
        );
        // Pause between calls, because a failure to connect is cached for a moment.
        sleep(LOOKUP_PERIOD / 20).await;
    }

    name.answer(&ADDRESSES[..1]);
    until("a call to succeed once the name is back", async || {
        let guard = locks.lock("free").ttl(SHORT_TTL).acquire().await;
        guard.is_ok()
    })
    .await;
}
