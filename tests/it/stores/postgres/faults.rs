//! Tests what happens when a PostgreSQL server freezes, crashes or is replaced, or when a
//! connection breaks.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distlock::{LockError, LockManager, LostReason, Mode, distributed_lock};
use harness::eventually::{eventually, soon};
use harness::postgres::{Pooler, Postgres};
use harness::proxy::{Proxy, Trip};
use rstest::rstest;

use super::{fencing_token, locks};
use crate::calls::{Call, FOREVER, SHORT_TTL, hold, lock_and_release};
use crate::fixture::{builder, connect, connect_fail_fast};

/// The connection breaks during the acquisition, during a renewal, and during the release.
#[rstest]
#[case::lost(Trip::LoseReply(Duration::ZERO))]
#[case::not_sent(Trip::Reset)]
#[tokio::test]
#[ignore = "races a clock"]
async fn a_call_survives_a_broken_connection(#[case] trip: Trip) {
    let server = Postgres::start().await;
    // Go through a pooler, where distlock doesn't use prepared statements. Each request then
    // contains the name of its SQL function, which lets the proxy recognize it.
    let pooler = Pooler::start(&server).await;
    let proxy = Proxy::start_before(pooler.address(), harness::server::free_port()).await;
    let locks = connect_fail_fast(&server.url_at(&proxy.address())).await;
    for (times, function) in (1..).zip(["distlock_acquire", "distlock_renew", "distlock_release"]) {
        proxy.arm(function, 0, trip);
        let call = hold(locks.lock("order:42").ttl(SHORT_TTL)).await;
        if function == "distlock_renew" {
            proxy.tripped(times).await;
            // Wait for the next renewal.
            tokio::time::sleep(SHORT_TTL).await;
            call.lease().ensure_held().unwrap();
        }
        // Ignore any error from the release. An error here only means that the client doesn't know
        // yet whether the release succeeded.
        let _ = call.release().await;
        proxy.tripped(times).await;
        lock_and_release(&locks, "order:42").await;
    }
}

#[tokio::test]
async fn locks_survive_a_failover_to_a_synchronous_standby() {
    let primary = Postgres::start().await;
    let setup = locks(&primary.url()).await;
    let standby = primary.standby(true).await;
    let url = format!(
        "postgres://postgres@{},{}/postgres",
        primary.address(),
        standby.address()
    );
    let (locks, elsewhere) = (
        builder(&url).build().await.unwrap(),
        builder(&url).build().await.unwrap(),
    );
    let call = Call::holding(&locks, "order:42", FOREVER).await;
    let waiting = tokio::spawn(elsewhere.lock("order:42").wait(FOREVER).acquire());
    primary.kill();
    standby.promote().await;
    let still_held = || async {
        elsewhere
            .lock("order:42")
            .acquire()
            .await
            .is_err_and(|error| error.is_busy())
    };
    eventually("the new primary to answer", still_held).await;
    assert!(!waiting.is_finished(), "the lock is held");
    call.finished().await.unwrap();
    drop(
        soon("the waiting caller to get the lock", waiting)
            .await
            .unwrap()
            .unwrap(),
    );
    drop(setup);
}

/// Leases expire according to the server's clock, so a running function must be stopped if that
/// clock jumps forward.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_forward_clock_jump_expires_leases_and_stops_their_functions() {
    let server = Postgres::options().own_clock().start().await;
    let locks = locks(&server.url()).await;
    let call = Call::holding(&locks, "order:42", SHORT_TTL).await;
    server.clock().unwrap().jump_to(3600);
    assert_eq!(call.ended().await.unwrap_err().lost(), LostReason::Gone);
    lock_and_release(&locks, "order:42").await;
}

#[tokio::test]
async fn fencing_tokens_increase_even_if_the_clock_is_set_back() {
    let server = Postgres::options().own_clock().start().await;
    let locks = locks(&server.url()).await;
    let first = fencing_token(&locks).await;
    server.clock().unwrap().jump_to(-1800);
    assert!(fencing_token(&locks).await > first);
}

#[distributed_lock(keys = ["account:<from>", "account:<to>"], idempotent = "24h", skip(runs), manager = locks)]
async fn transfer(
    locks: &LockManager,
    from: u32,
    to: u32,
    runs: &AtomicUsize,
) -> Result<usize, LockError> {
    Ok(runs.fetch_add(1, Ordering::SeqCst))
}

#[tokio::test]
async fn the_result_of_a_call_with_several_keys_survives_a_crash() {
    let server = Postgres::start().await;
    let (locks, runs) = (locks(&server.url()).await, AtomicUsize::new(0));
    for number in 0..3 {
        assert_eq!(
            transfer(&locks, number, 100 + number, &runs).await.unwrap(),
            number as usize
        );
        server.kill();
        server.restart().await;
        let answers = || async { transfer(&locks, number, 100 + number, &runs).await.is_ok() };
        eventually("the server to answer", answers).await;
    }
    assert_eq!(runs.into_inner(), 3);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_clock_that_jumps_ahead_and_back_does_not_cause_two_holders() {
    let server = Postgres::options().own_clock().start().await;
    let (locks, elsewhere) = (locks(&server.url()).await, locks(&server.url()).await);
    let writer = locks.lock("prices").ttl(SHORT_TTL).acquire().await.unwrap();
    server.clock().unwrap().jump_to(3600);
    let reader = elsewhere
        .lock("prices")
        .ttl(SHORT_TTL)
        .mode(Mode::Read)
        .retry(100)
        .acquire()
        .await
        .unwrap();
    server.clock().unwrap().jump_to(0);
    soon("the writer to lose its lock", writer.lease().lost()).await;
    drop(reader);
}

/// The test makes many more calls than there are connections, so most calls have to queue.
#[tokio::test]
#[ignore = "races a clock"]
async fn all_calls_give_up_in_time_while_the_server_is_frozen() {
    let server = Postgres::start().await;
    let locks = connect_fail_fast(&server.url()).await;
    server.freeze();
    let calls =
        (0..200).map(|number| tokio::spawn(locks.lock(format!("order:{number}")).acquire()));
    for call in calls.collect::<Vec<_>>() {
        let error = soon("a call to give up", call).await.unwrap().unwrap_err();
        assert!(error.is_transient(), "{error}");
    }
    server.thaw();
    lock_and_release(&locks, "order:0").await;
}

#[tokio::test]
async fn a_reply_lost_between_the_server_and_a_pooler_does_not_leave_the_key_locked() {
    let server = Postgres::start().await;
    let proxy = Proxy::before_postgres(&server).await;
    let pooler = Pooler::via(&server, &proxy.address()).await;
    let url = server.url_at(&pooler.address());
    let locks = locks(&url).await;
    proxy.arm("order:42", 0, Trip::LoseReply(Duration::ZERO));
    drop(locks.lock("order:42").acquire().await);
    proxy.tripped(1).await;
    lock_and_release(&locks, "order:42").await;
    let error = builder(url.replace("postgres@", "nobody@"))
        .build()
        .await
        .unwrap_err();
    assert!(!error.is_transient(), "{error}");
}

/// This is the example in `tests/README.md`.
#[tokio::test]
async fn a_lost_reply_leaves_no_lock() {
    let server = Postgres::start().await;
    // Use a pooler, so that statements aren't prepared and the proxy can recognize each request by
    // the name of its SQL function.
    let pooler = Pooler::start(&server).await;
    let proxy = Proxy::start_before(pooler.address(), harness::server::free_port()).await;
    let locks = connect(&server.url_at(&proxy.address())).await;

    // The server gets the request. The proxy drops the reply, and closes the connection.
    proxy.arm("distlock_acquire", 0, Trip::LoseReply(Duration::ZERO));
    let guard = hold(locks.lock("k").ttl(FOREVER)).await;
    proxy.tripped(1).await;

    // The lock can't expire during the test, so `lock_and_release` acquires it only if it was
    // released.
    drop(guard);
    lock_and_release(&locks, "k").await;
}
