//! So many holders at once.

use std::sync::Mutex;
use std::time::Duration;

use distlock::LostReason;

use super::{Kind, has_shares, is_refused, members, owned, shares};
use crate::calls::{FOR_EVER, brisk, redis_key};
use harness::eventually::{eventually, within};
use harness::faketime::FakeClock;
use harness::process::Child;
use harness::server::Server;

#[tokio::test]
async fn one_permit_is_a_lock_of_its_own_kind() {
    let server = Server::start().await;
    let (one, other) = (owned(&server, "one").await, owned(&server, "other").await);
    let guard = Kind::Permits(1).lock(&one, "k").acquire().await.unwrap();
    for kind in [Kind::Permits(1), Kind::Permits(2), Kind::Read, Kind::Write, Kind::Plain] {
        let expected = if kind == Kind::Permits(2) { "one, who asked for permits = 1" } else { "one" };
        assert_eq!(is_refused(kind.lock(&other, "k")).await, expected, "{kind:?}");
    }
    guard.release().await.unwrap();
    assert_eq!(server.keys().await, [""; 0]);
}

/// A process with two of three permits is killed.
#[tokio::test]
async fn permits_of_a_dead_process_come_back_after_its_ttl() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let permit = || Kind::Permits(3).lock(&manager, "k");
    let child = Child::spawn("kinds: hold and tell", &[&server.url(), "k", "3", "4000", "2"]).await;
    for _ in 0..2 {
        child.event("holds").await;
    }
    let ours = permit().acquire().await.unwrap();
    child.kill();
    is_refused(permit()).await;
    let taken = Mutex::new(Vec::new());
    let take = || async {
        match permit().acquire().await {
            Ok(guard) => {
                taken.lock().unwrap().push(guard);
                true
            }
            Err(_) => false,
        }
    };
    // One ttl, and what a crowded machine takes for a few commands.
    within(Duration::from_secs(4 + 5), "the dead one's permits", take).await;
    within(Duration::from_secs(5), "both of them", take).await;
    is_refused(permit()).await;
    assert_eq!(shares(&server, "k").await.len(), 3);
    ours.lease().ensure_held().unwrap();
}

/// A process with two of three permits stands still for longer than its leases last, and then goes on.
#[tokio::test]
async fn a_process_that_comes_back_takes_nothing_from_those_who_have_its_permits_now() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let permit = || Kind::Permits(3).lock(&manager, "k").ttl(FOR_EVER);
    let child = Child::spawn("kinds: hold and tell", &[&server.url(), "k", "3", "1000", "2"]).await;
    for _ in 0..2 {
        child.event("holds").await;
    }
    let mut guards = vec![permit().acquire().await.unwrap()];
    child.stop();
    for _ in 0..2 {
        guards.push(permit().retry(u32::MAX).backoff(brisk()).acquire().await.unwrap());
    }
    let tokens = || async {
        let mut tokens = members(&server, "k").await;
        tokens.sort();
        tokens
    };
    let before = tokens().await;
    assert_eq!(before.len(), 3, "{before:?}");
    let monitor = server.monitor().await;
    child.cont();
    for _ in 0..2 {
        let reason = child.event("lost").await;
        let expected = [LostReason::Expired, LostReason::Gone].map(|reason| format!("{reason:?}"));
        assert!(expected.contains(&reason), "{reason}");
    }
    child.event("done").await;
    assert_eq!(tokens().await, before, "the returning process has changed who holds the permits");
    let lines = monitor.lines_with(&[&redis_key("k"), " lua]", "\"zadd\""]).await;
    assert!(lines.is_empty(), "something was renewed or set: {lines:#?}");
    is_refused(permit()).await;
    for guard in guards {
        guard.release().await.unwrap();
    }
    assert_eq!(server.keys().await, [""; 0]);
}

/// What stands on the server goes by the server's clock alone.
#[tokio::test]
async fn a_client_whose_clock_is_wrong_holds_a_permit_for_as_long_as_any_other() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let clock = FakeClock::new();
    let environment = clock.environment();
    let environment: Vec<_> = environment.iter().map(|(name, value)| (*name, value.as_str())).collect();
    for (hours, kind) in [(1, "read"), (-1, "read"), (1, "2"), (-1, "2")] {
        clock.jump_to(3_600 * hours);
        let arguments = [&server.url(), "k", kind, "3000", "1"];
        let child = Child::spawn_with("kinds: hold and tell", &arguments, &environment).await;
        child.event("holds").await;
        has_shares(&server, "k", 1).await;
        let first = shares(&server, "k").await;
        assert!(first.iter().all(|share| share.remaining <= 3_000), "{first:?} by a clock {hours} h off");
        // Other clients let it live, and renewals go by the same clock.
        is_refused(Kind::Plain.lock(&manager, "k")).await;
        let expires = async || super::time(&server).await + shares(&server, "k").await[0].remaining;
        let before = expires().await;
        eventually("a renewal", || async { expires().await > before + 200 }).await;
        child.kill();
        // One ttl, and what a crowded machine takes for a few commands. Not until the share has expired, but until nothing
        // stands there: a name lives one millisecond longer than what expires with it.
        let gone = || async { !server.exists(&redis_key("k")).await };
        within(Duration::from_secs(3 + 5), "the dead one's share to end", gone).await;
        Kind::Plain.lock(&manager, "k").acquire().await.unwrap().release().await.unwrap();
    }
}
