//! Tests that concurrent calls are batched into one Redis script. To make the calls land in the
//! same batch, each test polls them all from one task.

use distlock::store::{Acquired, Lock};
use futures_util::future::try_join_all;

use super::waiter_flag::until_flagged;
use super::*;

async fn pay(manager: &LockManager, key: &str, amount: usize) -> Result<usize, LockError> {
    manager
        .lock(key)
        .idempotent(LONG)
        .name("work")
        .run(async { Ok(amount) })
        .await
}

/// Returns how many scripts the server has run.
async fn scripts(server: &Server) -> u64 {
    let calls = server.calls().await;
    let scripts = calls.iter().filter(|(name, _)| name.starts_with("eval"));
    scripts.map(|(_, count)| count).sum()
}

/// Makes idempotent calls for 100 new orders, and returns how many scripts the server ran for them.
async fn pay_all(server: &Server, manager: &LockManager, name: &str) -> u64 {
    let pay_each = |factor: usize| {
        try_join_all((0..100).map(move |id: usize| async move {
            pay(manager, &format!("{name}:{id}"), id * factor).await
        }))
    };
    let before = scripts(server).await;
    pay_each(1).await.unwrap();
    let count = scripts(server).await - before;
    assert!(
        pay_each(2).await.unwrap().into_iter().eq(0..100),
        "each has its own result"
    );
    count
}

#[tokio::test]
async fn calls_are_batched_even_after_the_script_cache_is_flushed() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    assert!(pay_all(&server, &manager, "first").await < 50);
    server
        .query::<()>(cmd("SCRIPT").arg("FLUSH"))
        .await
        .unwrap();
    pay_all(&server, &manager, "second").await;
    assert!(pay_all(&server, &manager, "third").await < 50);
}

#[tokio::test]
async fn batched_requests_do_not_exceed_the_permit_limit() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let guards = join_all((0..20).map(|_| manager.lock("k").permits(5).acquire())).await;
    assert_eq!(guards.iter().flatten().count(), 5);
}

#[rstest]
#[case::in_the_script("lock:*", "not a string")]
#[case::for_the_whole_batch("lock:{o*", "permission")]
#[tokio::test]
async fn a_failing_request_does_not_fail_its_batch(#[case] pattern: &str, #[case] said: &str) {
    let server = Server::options()
        .user(&format!("locks on >password ~{pattern} &* +@all"))
        .start()
        .await;
    let manager = connect(&format!("redis://locks:password@{}", server.address())).await;
    server
        .query::<()>(cmd("RPUSH").arg(redis_key("bad") + ":result").arg("v"))
        .await
        .unwrap();
    let outcomes =
        join_all(["one", "other", "bad", "onward"].map(|key| pay(&manager, key, 7))).await;
    let [Ok(7), Ok(7), Err(error), Ok(7)] = &outcomes[..] else {
        panic!("{outcomes:?}")
    };
    assert!(error.to_string().contains(said), "{error}");
}

/// `protocol=resp2` is typically used to connect through a proxy, so the client has to assume that
/// the server may be sharded.
#[tokio::test]
async fn requests_are_not_batched_unless_the_server_is_known_to_be_standalone() {
    let server = Server::start().await;
    assert!(
        pay_all(
            &server,
            &connect(&format!("{}?protocol=resp2", server.url())).await,
            "order"
        )
        .await
            >= 200
    );
}

#[tokio::test]
async fn a_batched_request_does_not_take_another_holders_lock() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server.set_for(&redis_key("held"), ANOTHER, FOREVER).await;
    let outcomes = join_all(["first", "a", "held", "b"].map(|key| pay(&manager, key, 7))).await;
    assert!(
        matches!(
            &outcomes[..],
            [Ok(7), Ok(7), Err(LockError::Busy { .. }), Ok(7)]
        ),
        "{outcomes:?}"
    );
    assert_eq!(
        server.get(&redis_key("held")).await.as_deref(),
        Some(ANOTHER)
    );
}

#[tokio::test]
async fn a_batched_release_does_not_free_another_holders_lock() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let guard = hold(manager.lock_all(["a", "lost", "z"]).ttl(10 * LONG)).await;
    server.set_for(&redis_key("lost"), ANOTHER, FOREVER).await;
    assert!(guard.release().await.unwrap_err().is_lost());
    assert_eq!(
        (server.keys().await, server.get(&redis_key("lost")).await),
        (vec![redis_key("lost")], Some(ANOTHER.to_owned()))
    );
}

/// Even in a batch, each caller must learn whether its own lock was still held, and a waiter must
/// receive the released lock.
#[tokio::test]
async fn concurrent_releases_of_exclusive_locks_are_batched() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let guards = join_all((0..100).map(|id| hold(manager.lock(id.to_string()).ttl(10 * LONG))));
    let guards = guards.await;
    server.set_for(&redis_key("40"), ANOTHER, FOREVER).await;
    let list = redis_key("50");
    server.query::<()>(cmd("DEL").arg(&list)).await.unwrap();
    server
        .query::<()>(cmd("RPUSH").arg(&list).arg("v"))
        .await
        .unwrap();
    let other = connect(&server.url()).await;
    let waiter = tokio::spawn(other.lock("60").wait(LONG).acquire());
    until_flagged(&server, "60").await;

    let before = scripts(&server).await;
    let outcomes = join_all(guards.into_iter().map(LockGuard::release)).await;
    assert!(scripts(&server).await - before < 75);
    let is_lost = |id: &usize| outcomes[*id].as_ref().is_err_and(LockError::is_lost);
    assert_eq!((0..100).filter(is_lost).collect::<Vec<_>>(), [40, 50]);
    assert_eq!(outcomes.iter().flatten().count(), 98);
    waiter.await.unwrap().unwrap().release().await.unwrap();
    let mut left = server.keys().await;
    left.sort();
    assert_eq!(left, [redis_key("40"), redis_key("50")]);
}

/// The whole batch fails, because the Redis user has lost access to one of the keys.
#[tokio::test]
async fn a_waiter_gets_the_lock_even_if_the_batched_release_fails() {
    let server = Server::options()
        .user("locks on >password ~* &* +@all")
        .start()
        .await;
    let manager = connect(&format!("redis://locks:password@{}", server.address())).await;
    let keys = ["one", "other", "bad", "onward"];
    let guards = join_all(keys.map(|key| hold(manager.lock(key).ttl(10 * LONG)))).await;
    let other = connect(&server.url()).await;
    let waiter = tokio::spawn(other.lock("onward").wait(LONG).acquire());
    until_flagged(&server, "onward").await;
    let rights = ["SETUSER", "locks", "resetkeys", "~lock:{o*"];
    server.query::<()>(cmd("ACL").arg(&rights)).await.unwrap();

    let outcomes = join_all(guards.into_iter().map(LockGuard::release)).await;
    assert!(
        matches!(&outcomes[..], [Ok(()), Ok(()), Err(_), Ok(())]),
        "{outcomes:?}"
    );
    waiter.await.unwrap().unwrap().release().await.unwrap();
}

/// After a batch of releases fails, a missing lock must not be reported as lost, because the batch
/// may have released it before failing.
#[tokio::test]
async fn a_failed_batch_does_not_report_a_lost_lock() {
    let server = Server::options()
        .user("locks on >password ~* &* +@all")
        .start()
        .await;
    let manager = connect(&format!("redis://locks:password@{}", server.address())).await;
    let guards = ["one", "other", "bad"].map(|key| hold(manager.lock(key).ttl(10 * LONG)));
    let guards = join_all(guards).await;

    let rights = ["SETUSER", "locks", "resetkeys", "~lock:{o*"];
    server.query::<()>(cmd("ACL").arg(&rights)).await.unwrap();
    server
        .query::<()>(cmd("DEL").arg(redis_key("other")))
        .await
        .unwrap();

    let outcomes = join_all(guards.into_iter().map(LockGuard::release)).await;
    assert!(
        matches!(
            &outcomes[..],
            [Ok(()), Err(LockError::Store { .. }), Err(_)]
        ),
        "{outcomes:?}"
    );
}

#[tokio::test]
async fn a_batched_call_needs_only_one_command_if_it_finds_a_saved_result_or_a_held_lock() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    pay(&manager, "paid", 1).await.unwrap();
    server.set_for(&redis_key("held"), ANOTHER, FOREVER).await;

    let monitor = server.monitor().await;
    let outcomes = join_all(["first", "paid", "held"].map(|key| pay(&manager, key, 7))).await;
    let [Ok(7), Ok(1), Err(LockError::Busy { holder, .. })] = &outcomes[..] else {
        panic!("{outcomes:?}")
    };
    assert_eq!(holder, "another-host/1");
    for key in ["paid", "held"] {
        assert_eq!(commands_for(&monitor, key).await.len(), 1, "{key}");
    }
}

/// The request that merges a waiter's keys names locks that the waiter already holds. The batch
/// script would refuse it, and the full script would then cost another round trip.
#[tokio::test]
async fn a_busy_process_does_not_batch_the_merge_of_a_waiters_keys() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let store = manager.store();
    let mut locks = ["hot", "other"].map(|key| Lock::new(key, key, FOREVER));
    store.acquire(&locks).await.unwrap();

    for lock in &mut locks {
        lock.asked_before = true;
    }
    let monitor = server.monitor().await;
    let (_busy, merged) = tokio::join!(biased; pay(&manager, "order", 1), store.acquire(&locks));

    assert!(matches!(merged, Ok(Acquired::Granted(_))), "{merged:?}");
    assert_eq!(commands_for(&monitor, "hot").await.len(), 1);
}
