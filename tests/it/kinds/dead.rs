//! Those who hold, wait or come back, and are dead or stand still meanwhile.

use std::time::Duration;

use distlock::LostReason;

use super::{Kind, LONG, has_shares, is_refused, members, nothing_is_left, owned, stand_in_line};
use crate::calls::{FOR_EVER, brisk, connect, redis_key};
use harness::eventually::{soon, within};
use harness::process::Child;
use harness::server::Server;

/// For how long a waiter that is silent stands in the way: a second to be passed over, a second in which what was handed over
/// to it can be claimed, and as much for two slow cores.
const A_GHOST: Duration = Duration::from_secs(6);

#[tokio::test]
async fn readers_behind_a_writer_that_died_in_line_join_those_who_hold() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let reader = Kind::Read.lock(&manager, "k").ttl(FOR_EVER).acquire().await.unwrap();
    let child = Child::spawn("kinds: wait to write", &[&server.url(), "k", "wait"]).await;
    child.event("asks").await;
    stand_in_line(&server, "k", 1).await;
    let mut late = Vec::new();
    for number in 0..3 {
        late.push(tokio::spawn(Kind::Read.lock(&connect(&server.url()).await, "k").wait(LONG).acquire()));
        stand_in_line(&server, "k", number + 2).await;
    }
    assert!(late.iter().all(|late| !late.is_finished()));
    child.kill();
    let joined = || async { late.iter().all(tokio::task::JoinHandle::is_finished) };
    within(A_GHOST, "the readers", joined).await;
    reader.lease().ensure_held().unwrap();
    for late in late {
        late.await.unwrap().unwrap().release().await.unwrap();
    }
    reader.release().await.unwrap();
}

#[tokio::test]
async fn a_reader_that_stood_still_takes_nothing_from_the_writer_that_came_after_it() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let child = Child::spawn("kinds: hold and tell", &[&server.url(), "k", "read", "1000", "3"]).await;
    for _ in 0..3 {
        child.event("holds").await;
    }
    has_shares(&server, "k", 3).await;
    child.stop();
    let request = Kind::Write.lock(&manager, "k").ttl(FOR_EVER).retry(u32::MAX).backoff(brisk());
    let writer = soon("the writer", request.acquire()).await.unwrap();
    let before = server.get(&redis_key("k")).await;
    let monitor = server.monitor().await;
    child.cont();
    for _ in 0..3 {
        let reason = child.event("lost").await;
        let expected = [LostReason::Expired, LostReason::Gone].map(|reason| format!("{reason:?}"));
        assert!(expected.contains(&reason), "{reason}");
    }
    child.event("done").await;
    assert_eq!(server.get(&redis_key("k")).await, before);
    for command in ["\"zadd\"", "\"set\"", "\"del\"", "\"pexpire\""] {
        let lines = monitor.lines_with(&[&redis_key("k"), " lua]", command]).await;
        assert!(lines.is_empty(), "something was changed: {lines:#?}");
    }
    writer.release().await.unwrap();
    nothing_is_left(&server).await;
}

/// The same where other readers go on: its share must not come back.
#[tokio::test]
async fn a_reader_that_stood_still_does_not_come_back_among_other_readers() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let reader = Kind::Read.lock(&manager, "k").ttl(Duration::from_secs(2)).acquire().await.unwrap();
    let child = Child::spawn("kinds: hold and tell", &[&server.url(), "k", "read", "1000", "2"]).await;
    for _ in 0..2 {
        child.event("holds").await;
    }
    child.stop();
    has_shares(&server, "k", 1).await;
    child.cont();
    for _ in 0..2 {
        child.event("lost").await;
    }
    child.event("done").await;
    assert_eq!(members(&server, "k").await, [format!("r:{}/living", reader.lease().token())]);
    reader.lease().ensure_held().unwrap();
    assert_eq!(is_refused(Kind::Plain.lock(&manager, "k")).await, "living");
    reader.release().await.unwrap();
    nothing_is_left(&server).await;
}
