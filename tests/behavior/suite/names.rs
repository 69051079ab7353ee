//! The store's host name moves, rotates, or can't be resolved. DNS is a stand-in.

use std::net::Ipv4Addr;

use harness::proxy::Proxy;
use harness::server::free_port;

use super::*;
use crate::resolver::Name;

tests![
    a_process_follows_its_name(Servers),
    rotating_answers_and_a_failing_resolver_cost_no_lock(Servers)
];

const ADDRESSES: [Ipv4Addr; 4] = [
    Ipv4Addr::new(127, 0, 0, 2),
    Ipv4Addr::new(127, 0, 0, 3),
    Ipv4Addr::new(127, 0, 0, 4),
    Ipv4Addr::new(127, 0, 0, 5),
];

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

/// Lets the first URL trust the certificate authority of the second, if they have any.
fn share_trust(urls: &[String; 2]) {
    if let [Some((_, ours)), Some((_, theirs))] =
        urls.each_ref().map(|url| url.split_once("cacert="))
    {
        let both = [ours, theirs].map(|path| std::fs::read(path).unwrap());
        std::fs::write(ours, both.concat()).unwrap();
    }
}

/// The old servers keep running, and keep their connections.
async fn a_process_follows_its_name(cx: &Context) {
    let new = cx.on_other_servers().await;
    let (name, urls) = (Name::new(ADDRESSES[0]), [cx.url(), new.url()]);
    share_trust(&urls);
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
