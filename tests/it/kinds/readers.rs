//! Many readers or one writer.

use std::time::Duration;

use super::{Kind, has_shares, is_refused, owned, shares};
use crate::calls::redis_key;
use harness::process::Child;
use harness::server::Server;

/// A reader of 30 s, and one of 1 s that dies.
#[tokio::test]
async fn a_dead_reader_takes_no_other_with_it() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let ttl = Duration::from_secs(30);
    // Nobody renews it, so that it is the first lease that the writer still meets.
    let reader = Kind::Read.lock(&manager, "k").ttl(ttl).watchdog(false).acquire().await.unwrap();
    let child = Child::spawn("kinds: hold and tell", &[&server.url(), "k", "read", "1000", "1"]).await;
    child.event("holds").await;
    has_shares(&server, "k", 2).await;
    assert!(server.pttl(&redis_key("k")).await > 15_000, "the newcomer has shortened the key's life");
    child.kill();
    has_shares(&server, "k", 1).await;
    // As the case has it: five seconds, of which the dead one's lease is one.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(is_refused(Kind::Write.lock(&manager, "k")).await, "living");
    reader.lease().ensure_held().unwrap();
    reader.release().await.unwrap();
    assert_eq!(server.keys().await, [""; 0]);
}

/// A reader dies, and another one goes on for several of its leases.
#[tokio::test]
async fn a_dead_reader_is_gone_after_its_own_ttl_however_long_others_go_on() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let child = Child::spawn("kinds: hold and tell", &[&server.url(), "k", "read", "2000", "1"]).await;
    child.event("holds").await;
    let reader = Kind::Read.lock(&manager, "k").ttl(Duration::from_secs(2)).acquire().await.unwrap();
    assert!(is_refused(Kind::Write.lock(&manager, "k")).await.ends_with(" and 1 other"));
    child.kill();
    // As the case has it: ten seconds, which are five leases, of which the living one is renewed over all.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(is_refused(Kind::Write.lock(&manager, "k")).await, "living", "the dead one still counts");
    reader.lease().ensure_held().unwrap();
    reader.release().await.unwrap();
    // One try, at once.
    let writer = Kind::Write.lock(&manager, "k").acquire().await.expect("a ghost still blocks the writer");
    writer.release().await.unwrap();
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test]
async fn a_newcomer_shortens_no_lease_and_the_key_lives_as_long_as_the_longest() {
    let server = Server::start().await;
    let manager = owned(&server, "one").await;
    let (short, long) = (Duration::from_secs(5), Duration::from_secs(50));
    for (first, second) in [(long, short), (short, long)] {
        let first = Kind::Read.lock(&manager, "k").ttl(first).watchdog(false).acquire().await.unwrap();
        let second = Kind::Read.lock(&manager, "k").ttl(second).watchdog(false).acquire().await.unwrap();
        let shares = shares(&server, "k").await;
        assert!(shares[0].remaining <= 5_000 && shares[1].remaining > 20_000, "{shares:?}");
        let pttl = server.pttl(&redis_key("k")).await;
        assert!(pttl > 20_000 && pttl <= 50_100, "the key lives for {pttl} ms");
        let (short, long) = if first.ttl() == short { (first, second) } else { (second, first) };
        long.release().await.unwrap();
        let pttl = server.pttl(&redis_key("k")).await;
        assert!(pttl > 0 && pttl <= 5_100, "what is left lives for {pttl} ms");
        short.release().await.unwrap();
        assert_eq!(server.keys().await, [""; 0]);
    }
}
