//! The store's host name moves, swings, rotates, or can't be resolved. DNS is a stand-in, whose
//! answer stays the same until a test changes it, as that of a cache does.

use std::net::Ipv4Addr;

use harness::proxy::{Proxy, Way};
use harness::server::free_port;
use tempfile::NamedTempFile;

use super::*;
use crate::resolver::Name;

tests![
    a_process_follows_its_name(Proxies),
    an_idle_process_follows_its_name_to_another_cluster(Proxies),
    a_process_stays_while_its_name_swings_to_a_replica(Proxies),
    a_process_finds_the_new_primary_while_its_name_swings(Proxies),
    a_move_to_the_same_server_fails_no_call(Servers, Results),
    rotating_answers_and_a_failing_resolver_cost_no_lock(Proxies),
    a_dead_server_is_not_replaced_behind_a_withdrawn_name(Proxies)
];

const ADDRESSES: [Ipv4Addr; 4] = [
    Ipv4Addr::new(127, 0, 0, 2),
    Ipv4Addr::new(127, 0, 0, 3),
    Ipv4Addr::new(127, 0, 0, 4),
    Ipv4Addr::new(127, 0, 0, 5),
];

/// A process looks up its names at this interval.
const LOOKUP_PERIOD: Duration = Duration::from_secs(5);

/// Returns the servers' addresses in a URL.
fn hosts(url: &str) -> Vec<&str> {
    url.split(['/', '@', ',', '?', '&', '#'])
        .filter(|part| part.starts_with("127.0.0.1:"))
        .collect()
}

/// Makes the servers of each of `urls` reachable at one of [`ADDRESSES`], all at the same ports.
/// Returns the first URL with `name` for its hosts.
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

/// Lets the first URL also trust the certificate authority of the second, if they have any. Returns
/// the file with both. Other tests may be reading the original files.
fn share_trust(urls: &mut [String; 2]) -> Option<NamedTempFile> {
    let (start, ours) = urls[0].split_once("cacert=")?;
    let (_, theirs) = urls[1].split_once("cacert=")?;

    let both = [ours, theirs].map(|path| std::fs::read(path).unwrap());
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, both.concat()).unwrap();

    urls[0] = format!("{start}cacert={}", file.path().display());
    Some(file)
}

/// The old servers keep running, and keep their connections.
async fn a_process_follows_its_name(cx: &Context) {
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

/// Only the nodes of a Redis Cluster are reached by address, and are not watched while idle.
async fn an_idle_process_follows_its_name_to_another_cluster(cx: &Context) {
    if !cx.url().starts_with("redis-cluster") {
        return;
    }

    let new = cx.on_other_servers().await;
    let name = Name::new(ADDRESSES[0]);
    let (url, _proxies) = by_name(&name, &[cx.url(), new.url()]).await;
    let locks = cx.builder_at(&url).build().await.unwrap();
    let _successor = hold(new.other.lock("k")).await;

    // No event tells that the process has become idle, or has seen the move.
    sleep(3 * LOOKUP_PERIOD).await;
    name.answer(&ADDRESSES[1..2]);
    until("a lookup", async || name.lookups() > 0).await;
    sleep(LOOKUP_PERIOD).await;
    assert_eq!(refused(locks.lock("k")).await, "other");
}

/// Gives `name` each of `addresses` in turn for 30 s, with lookups of the process in each phase.
async fn swing(name: &Name, addresses: [Ipv4Addr; 2]) {
    for address in addresses.into_iter().cycle().take(4) {
        name.answer(&[address]);
        // The length of a phase is part of the scenario.
        sleep(LOOKUP_PERIOD * 3 / 2).await;
    }
}

/// Makes calls until `event` has ended. Each has a new runtime, and so needs a new connection on
/// some stores.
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

async fn a_process_stays_while_its_name_swings_to_a_replica(cx: &Context) {
    let replica = cx.on_other_servers().await;
    let (name, mut urls) = (Name::new(ADDRESSES[0]), [cx.url(), replica.url()]);
    let _authorities = share_trust(&mut urls);
    let (url, _proxies) = by_name(&name, &urls).await;
    let locks = cx.builder_at(&url).build().await.unwrap();
    let call = Call::start(locks.lock("k").ttl(SHORT_TTL)).await;
    replica.servers().demote().await;
    // A process connects to its sentinels with its first poll of them, which takes a second.
    name.answer(&ADDRESSES[..1]);
    until("a lookup", async || name.lookups() > 0).await;
    sleep(LOOKUP_PERIOD / 2).await;

    // A lease that isn't renewed ends within this phase.
    name.answer(&ADDRESSES[1..2]);
    call_during(&locks, sleep(LOOKUP_PERIOD + SHORT_TTL)).await;
    call_during(&locks, swing(&name, [ADDRESSES[0], ADDRESSES[1]])).await;
    name.answer_with_all(&[ADDRESSES[1], ADDRESSES[0]]);
    call_during(&locks, sleep(LOOKUP_PERIOD / 2)).await;
    assert_eq!(call.finish().await.unwrap(), 7);
}

async fn a_process_finds_the_new_primary_while_its_name_swings(cx: &Context) {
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

/// The calls have no retries, and some are in flight at each move.
async fn a_move_to_the_same_server_fails_no_call(cx: &Context) {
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

async fn rotating_answers_and_a_failing_resolver_cost_no_lock(cx: &Context) {
    let name = Name::new(ADDRESSES[0]);
    let (url, _proxies) = by_name(&name, &ADDRESSES.map(|_| cx.url())).await;
    let locks = cx.builder_at(&url).build().await.unwrap();
    let call = Call::start(locks.lock("k").ttl(SHORT_TTL)).await;
    for answers in [&ADDRESSES[..], &[]] {
        name.answer(answers);
        until("a lookup", async || name.lookups() > 0).await;
        // A lease that isn't renewed ends meanwhile.
        sleep(SHORT_TTL).await;
        assert!(call.body.is_running(), "{answers:?}");
        under(locks.lock("other").wait(LONG), yield_now()).await;
    }
    assert_eq!(call.finish().await.unwrap(), 7);
}

/// The server dies, its name is withdrawn, and an unrelated server gets its address.
async fn a_dead_server_is_not_replaced_behind_a_withdrawn_name(cx: &Context) {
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
    // No event tells that each idle connection has seen its end.
    sleep(LOOKUP_PERIOD / 2).await;

    let mut successors = Vec::new();
    for (proxy, host) in proxies.iter().zip(hosts(&urls[1])) {
        let address = proxy.address().parse().unwrap();
        successors.push(Proxy::start_at(address, host.to_owned()).await);
    }

    // Only the unrelated server has a holder. With Sentinel and in a cluster, the name serves only
    // to find the servers, so a call may still succeed on ours.
    for _ in 0..5 {
        // A call on this runtime would discard its dead connection first.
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
        // A failure to connect is cached for a moment.
        sleep(LOOKUP_PERIOD / 20).await;
    }

    name.answer(&ADDRESSES[..1]);
    until("a call to succeed once the name is back", async || {
        let guard = locks.lock("free").ttl(SHORT_TTL).acquire().await;
        guard.is_ok()
    })
    .await;
}
