//! Tests error handling on Redis 6.2. That version wraps errors that occur inside scripts, and it
//! redirects requests differently during a slot migration. `cargo xtask full versions` also runs
//! the behavior suite on Redis 6.2.

use super::acl::{documented_acl_with, url, without};
use super::*;

fn redis_6() -> Options {
    Server::options().redis_6()
}

/// Makes the same request as `#[once]`.
async fn charge(locks: &LockManager, key: &str) -> Result<u32, LockError> {
    let request = locks
        .lock(key)
        .idempotent(FOREVER)
        .name("work")
        .at_most_once();
    request.run(async { Ok(7) }).await
}

#[tokio::test]
async fn the_client_follows_a_switchover_behind_a_single_address() {
    let (old, new) = tokio::join!(redis_6().start(), redis_6().start());
    let link = Proxy::start(&old).await;
    let locks = connect(&link.url()).await;
    charge(&locks, "before").await.unwrap();

    // Existing connections stay with the old primary. Only new connections reach the new primary.
    old.readonly().await;
    link.lead_to(&new);
    eventually("a call on the new primary", async || {
        let charged = charge(&locks, "after").await;
        charged
            .inspect_err(|error| assert!(error.is_transient(), "{error}"))
            .is_ok()
    })
    .await;
    assert!(new.exists(&result_of("after")).await);
}

#[rstest]
#[tokio::test]
async fn temporary_errors_are_marked_transient(#[values("OOM", "MISCONF", "READONLY")] code: &str) {
    let server = redis_6().start().await;
    let locks = connect(&server.url()).await;
    match code {
        "OOM" => server.config("maxmemory", "1").await,
        "MISCONF" => server.misconf().await,
        _ => server.readonly().await,
    }

    let error = charge(&locks, "k").await.unwrap_err();
    let text = error.to_string();
    assert!(
        error.is_transient() && text.contains(&format!("returned an error: {code} ")),
        "{text}"
    );
}

#[tokio::test]
async fn a_write_lock_is_lost_if_a_reader_takes_over_its_key() {
    let server = redis_6().start().await;
    let (locks, other) = (connect(&server.url()).await, connect(&server.url()).await);
    let writer = Call::holding(&locks, "k", FOREVER).await;

    server.del(&redis_key("k")).await;
    let reader = hold(Read.lock(&other, "k")).await;
    writer.finished().await.unwrap_err().lost();
    release(reader).await;
}

#[rstest]
#[tokio::test]
async fn locks_are_released_during_a_migration(#[values(false, true)] is_moved: bool) {
    let cluster = Cluster::start_with(2, 0, redis_6()).await;
    let (source, target) = (&cluster.nodes[0], &cluster.nodes[1]);
    let locks = connect(&cluster.url()).await;

    for (mode, key) in Mode::ALL.into_iter().zip(cluster.keys_at(0, 3).await) {
        let guard = hold(mode.lock(&locks, &key)).await;
        let slot = cluster.slot(&key).await;
        cluster.begin_move(slot, source, target).await;
        if is_moved {
            cluster.move_keys(slot, source, target).await;
        }

        guard.release().await.unwrap();
        assert_eq!(cluster.dbsize().await, 0, "{mode:?}");
    }
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn a_held_lock_is_not_granted_on_the_target_of_a_migration(
    #[values(Plain, Read, Permits(1))] held: Mode,
) {
    let cluster = Cluster::start_with(2, 0, redis_6()).await;
    let (source, target) = (&cluster.nodes[0], &cluster.nodes[1]);
    let (locks, other) = (connect(&cluster.url()).await, connect(&cluster.url()).await);
    let key = &cluster.keys_at(0, 1).await[0];
    let guard = hold(held.lock(&locks, key)).await;

    let slot = cluster.slot(key).await;
    cluster.begin_move(slot, source, target).await;
    let error = other.lock(key).ttl(SHORT_TTL).acquire().await.unwrap_err();
    assert!(error.is_transient(), "{error}");

    release(guard).await;
    release(hold(other.lock(key)).await).await;
}

#[rstest]
#[tokio::test]
async fn the_documented_acl_works(#[values("", "+role", "+asking")] right: &str) {
    let server = redis_6().user(&documented_acl_with(right)).start().await;
    let (locks, other) = (connect(&url(&server)).await, connect(&url(&server)).await);
    let guard = hold(Read.lock(&locks, "k")).await;

    let waiter = tokio::spawn(other.lock("k").fencing_token(true).wait(LONG).acquire());
    until_waiters(&server, "k", 1).await;
    eventually("a subscription", async || {
        !channels(&server).await.is_empty()
    })
    .await;
    release(guard).await;

    release(waiter.await.unwrap().unwrap()).await;
    charge(&locks, "order").await.unwrap();
}

#[tokio::test]
async fn the_error_names_a_permission_that_a_script_is_missing() {
    let server = redis_6().user(&without("+time")).start().await;
    let locks = connect(&url(&server)).await;

    let request = locks.lock("k").fencing_token(true);
    let error = request.acquire().await.unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains("`+time`"),
        "{error}"
    );
}

#[tokio::test]
async fn a_script_reports_a_corrupt_fencing_counter_with_a_clear_error() {
    let server = redis_6().start().await;
    let locks = connect(&server.url()).await;
    let counter = format!("{}:fence", redis_key("k"));
    server.set(&counter, "not a number").await;

    let request = locks.lock("k").fencing_token(true);
    let error = request.acquire().await.unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains("holds no fencing token"),
        "{error}"
    );
}
