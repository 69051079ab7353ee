//! A stream of readers starves no writer that tries again and again, and many such writers starve no reader: who comes back has
//! the lock reserved for a while.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distlock::{Backoff, LockManager};

use super::{Kind, has_shares, is_refused, owned, reservation_of};
use crate::calls::{FOR_EVER, Failure, brisk, connect};
use harness::eventually::{eventually, within};
use harness::process::Child;
use harness::server::Server;

/// Calls for the lock again and again, and counts those that got it.
async fn call_again_and_again(kind: Kind, manager: LockManager, done: Arc<AtomicUsize>) {
    loop {
        let body = async {
            // What a short body takes.
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok::<_, Failure>(())
        };
        let outcome = kind.lock(&manager, "k").retry(3).run(body).await;
        done.fetch_add(usize::from(outcome.is_ok()), Ordering::Relaxed);
    }
}

#[tokio::test]
async fn readers_get_in_though_many_writers_try_again_and_again() {
    let server = Server::start().await;
    let (readers, writers) = (connect(&server.url()).await, connect(&server.url()).await);
    let (read, written) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..20 {
        tasks.spawn(call_again_and_again(Kind::Write, writers.clone(), written.clone()));
    }
    for _ in 0..8 {
        tasks.spawn(call_again_and_again(Kind::Read, readers.clone(), read.clone()));
    }
    // Readers come in bursts, with many writes between two of them.
    let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
    let enough = || async { count(&read) >= 200 || count(&written) >= 2_000 };
    // That takes a second or two, but much longer beside other tests.
    within(Duration::from_secs(120), "many reads or writes", enough).await;
    assert!(count(&read) >= 200, "{} reads beside {} writes", count(&read), count(&written));
}

/// Nobody takes a reservation back, and so it has to end by itself.
#[tokio::test]
async fn newcomers_get_in_soon_after_a_writer_has_given_up_or_died() {
    let server = Server::start().await;
    let manager = owned(&server, "living").await;
    let reader = Kind::Read.lock(&manager, "k").ttl(FOR_EVER).acquire().await.unwrap();
    let may_enter = || async {
        match Kind::Read.lock(&manager, "k").acquire().await {
            Ok(guard) => guard.release().await.is_ok(),
            Err(error) => !error.is_busy(),
        }
    };
    for how in ["wait", "retry"] {
        let child = Child::spawn("kinds: wait to write", &[&server.url(), "k", how]).await;
        child.event("asks").await;
        eventually("the writer to hold newcomers back", || async { !may_enter().await }).await;
        child.kill();
        // A waiter may be silent for a second, and one that tries again pauses for less. The rest is for two slow cores.
        within(Duration::from_secs(6), "a newcomer", may_enter).await;
    }
    for retry in 0..3 {
        is_refused(Kind::Write.lock(&manager, "k").retry(retry).backoff(brisk())).await;
        if retry == 0 {
            assert!(may_enter().await, "one that tries but once holds nobody back at all");
        }
        eventually("a newcomer", may_enter).await;
    }
    reader.lease().ensure_held().unwrap();
    reader.release().await.unwrap();
    has_shares(&server, "k", 0).await;
}

/// It is not taken back if its caller is dropped, so it must not keep others out for long.
#[tokio::test]
async fn a_reservation_lasts_for_little_more_than_a_second_however_long_the_pause_is() {
    let server = Server::start().await;
    let (reader, writer) = (owned(&server, "reader").await, owned(&server, "writer").await);
    let guard = Kind::Read.lock(&reader, "k").ttl(FOR_EVER).acquire().await.unwrap();
    let pause = Duration::from_secs(60);
    let request = Kind::Write.lock(&writer, "k").retry(1).backoff(Backoff::new(pause, pause).unwrap());
    let call = tokio::spawn(request.acquire());
    eventually("the reservation", || async { server.exists(&reservation_of("k")).await }).await;
    let left = server.pttl(&reservation_of("k")).await;
    assert!(
        (1_000..=2_250).contains(&left),
        "a second and a quarter, and as long again nobody reserves the lock: {left} ms"
    );
    call.abort();
    guard.release().await.unwrap();
}
