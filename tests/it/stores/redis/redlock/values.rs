//! Tests the values that a call's attempts store on the servers.

use std::collections::HashSet;

use distlock::store::{Acquired, Lock, Renewed, Store};

use super::*;

const OURS: &str = "00000000-0000-4000-8000-000000000001";

/// Returns the token and attempt number in a line from `MONITOR`, and whether the line is a release.
/// Only a release has the value as its last argument.
fn value_in(line: &str) -> Option<(&str, bool)> {
    let is_value = |word: &&str| {
        word.get(..36)
            .is_some_and(|it| it.parse::<uuid::Uuid>().is_ok())
    };
    let mut words = line.split("\" \"");
    let (name, _time) = words.find(is_value)?.split_once("--")?;
    Some((name, words.next().is_none()))
}

/// The first attempts win one server and are rolled back. The next ones are refused everywhere, so
/// that the store can forget the lock. Any of the rollbacks could still be on its way.
#[tokio::test]
async fn a_released_value_is_never_acquired_again() {
    // With one of three servers down, each attempt waits for both of the others.
    let five = Five::start().await;
    five.fail(Fault::Dead, 1);
    let manager = over(&five.links[..3]).await;
    let (free, busy, name) = (&five.servers[1], &five.servers[2], redis_key("k"));
    busy.set_for(&name, ANOTHER, FOREVER).await;
    let monitor = free.monitor().await;

    let request = manager.lock("k").ttl(FOREVER).retry(u32::MAX);
    let call = tokio::spawn(request.backoff(fast_backoff()).acquire());
    eventually("two rollbacks", async || {
        monitor.count(&[" lua] \"del\"", &name]).await >= 2
    })
    .await;

    free.set_for(&name, ANOTHER, FOREVER).await;
    let refusals = async || monitor.count(&["\"getrange\"", &name]).await;
    let before = refusals().await;
    eventually("two refusals", async || refusals().await >= before + 2).await;

    busy.del(&name).await;
    free.del(&name).await;
    let _guard = soon("the lock", call).await.unwrap().unwrap();

    let lines = monitor.lines_with(&[&name]).await;
    let requests = lines.iter().filter(|line| !line.contains(" lua] "));
    let mut released = HashSet::new();
    for (value, is_release) in requests.filter_map(|line| value_in(line)) {
        if is_release {
            released.insert(value);
        } else {
            assert!(!released.contains(value), "{value} was acquired again");
        }
    }
    assert!(released.len() >= 2, "no rollbacks in {lines:#?}");
}

/// A call that has waited for several keys acquires them again together. If that takes two
/// attempts, the failed one can arrive late, replace the first value and be rolled back. A lease
/// that relied on the first value would then lose its majority without noticing.
#[tokio::test]
async fn a_reacquired_lock_does_not_count_its_earlier_value() {
    let five = Five::start().await;
    let (servers, links) = (&five.servers[..3], &five.links[..3]);
    let manager = over(links).await;
    let (store, locks) = (manager.store(), [Lock::new("k", OURS, FOREVER)]);
    let acquire = async || matches!(store.acquire(&locks).await, Ok(Acquired::Granted(_)));

    // Leave the first value on server 2, and set the second one on servers 0 and 1.
    links[0].refuse().await;
    eventually("the first grant", &acquire).await;
    links[2].refuse().await;
    links[0].accept().await;
    eventually("the second grant", &acquire).await;
    links[2].accept().await;

    servers[0].del(&redis_key("k")).await;
    let renewed = Mutex::new(None);
    eventually("a majority to agree", async || {
        let answer = |_, answer: Result<Renewed, _>| *renewed.lock().unwrap() = answer.ok();
        store.renew(&locks, &answer).await;
        renewed.lock().unwrap().is_some()
    })
    .await;
    assert_eq!(renewed.into_inner().unwrap(), Some(Renewed::Lost));
}

/// The server that missed the second attempt still has the first attempt's value.
#[tokio::test]
async fn a_renewal_replaces_the_value_of_an_earlier_attempt() {
    let five = Five::start().await;
    let (servers, links) = (&five.servers[..3], &five.links[..3]);
    let manager = over(links).await;
    let (store, locks) = (manager.store(), [Lock::new("k", OURS, FOREVER)]);
    let acquire = async || matches!(store.acquire(&locks).await, Ok(Acquired::Granted(_)));

    links[0].refuse().await;
    eventually("the first grant", &acquire).await;
    links[2].refuse().await;
    links[0].accept().await;
    eventually("the second grant", &acquire).await;
    links[2].accept().await;

    let name = redis_key("k");
    assert_ne!(servers[2].get(&name).await, servers[0].get(&name).await);
    eventually("the repair", async || {
        store.renew(&locks, &|_, _| ()).await;
        servers[2].get(&name).await == servers[0].get(&name).await
    })
    .await;
}

#[tokio::test]
async fn a_revocation_reaches_every_attempt_of_a_token_and_no_other_token() {
    let five = Five::start().await;
    let (servers, name) = (&five.servers[..3], redis_key("k"));
    let values = [
        format!("{OURS}--17/web/"),
        format!("{OURS}.5000000000--17/web/"),
        ANOTHER.to_owned(),
    ];
    for (server, value) in servers.iter().zip(&values) {
        server.set_for(&name, value, FOREVER).await;
    }

    let manager = over(&five.links[..3]).await;
    let holders = manager.status("k").await.unwrap().holders;
    assert_eq!(holders[0].token.as_deref(), Some(OURS));

    let lock = Lock::new("k", OURS, FOREVER);
    assert_eq!(manager.store().revoke_token(lock).await.unwrap().len(), 1);
    for (server, is_ours) in servers.iter().zip([true, true, false]) {
        let value = server.get(&name).await.unwrap();
        assert_eq!(value.contains(".revoked/"), is_ours, "{value}");
    }
}

/// Each of the two remaining servers has a different caller's value, and only the third server
/// knows which of them is a leftover.
#[tokio::test]
async fn every_possible_holder_is_revoked_while_a_server_is_down() {
    let five = Five::start().await;
    five.fail(Fault::Dead, 1);
    let (servers, name) = (&five.servers[1..3], redis_key("k"));
    let ours = format!("{OURS}/web/");
    servers[0].set_for(&name, &ours, FOREVER).await;
    servers[1].set_for(&name, ANOTHER, FOREVER).await;

    let manager = over(&five.links[..3]).await;
    assert_eq!(manager.status("k").await.unwrap().holders.len(), 2);

    manager.revoke("k").await.unwrap();
    for server in servers {
        let value = server.get(&name).await.unwrap();
        assert!(value.contains(".revoked/"), "{value}");
    }
}
