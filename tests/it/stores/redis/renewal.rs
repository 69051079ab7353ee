//! Tests that locks are renewed in batches, and that renewals survive failing connections.

use super::*;

/// Acquires enough locks that some of them share a batch.
async fn take(manager: &LockManager, prefix: &str, ttl: Duration) -> Vec<LockGuard> {
    join_all((0..50).map(|number| hold(manager.lock(format!("{prefix}{number}")).ttl(ttl)))).await
}

async fn assert_renewed(guards: &[LockGuard]) {
    // Wait for a whole ttl, so that the leases would expire if they weren't renewed.
    sleep(SHORT_TTL).await;
    assert!(guards.iter().all(|guard| guard.lease().is_held()));
}

#[rstest]
#[case::reset(Trip::Reset)]
#[case::silence(Trip::Silence)]
#[case::lost_reply(Trip::LoseReply(Duration::ZERO))]
#[tokio::test]
#[ignore = "races a clock"]
async fn a_failed_renewal_is_retried(#[case] trip: Trip) {
    let (server, link, manager) = proxied_fail_fast().await;
    let _guard = hold(manager.lock("k").ttl(2 * SHORT_TTL)).await;
    link.arm("{k}", 0, trip);
    link.tripped(1).await;
    until_renewed(&server, "k").await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn locks_renewed_in_one_batch_keep_their_own_ttls_and_fail_independently() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let (mut guards, longer) = tokio::join!(
        take(&manager, "k", SHORT_TTL),
        take(&manager, "l", SHORT_TTL + SHORT_TTL / 100)
    );
    let monitor = server.monitor().await;
    server.del(&redis_key("k0")).await;
    server.del(&redis_key("k1")).await;
    server
        .query::<()>(cmd("HSET").arg(redis_key("k1")).arg("field").arg("value"))
        .await
        .unwrap();
    for guard in guards.drain(..2) {
        assert_eq!(
            soon("the loss", guard.lease().lost()).await,
            LostReason::Gone
        );
    }
    guards.extend(longer);
    assert_renewed(&guards).await;
    assert!(monitor.count(&["evalsha"]).await * 2 < monitor.count(&["\"pexpire\""]).await);
    for guard in &guards {
        let renewals = monitor
            .lines_with(&["\"pexpire\"", &redis_key(guard.lease().key())])
            .await;
        assert!(
            renewals[0].contains(&format!("\"{}\"", guard.ttl().as_millis())),
            "{renewals:?}"
        );
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_is_renewed_while_its_spawn_blocking_closure_is_running() {
    let (server, (_end, ended)) = (Server::start().await, std::sync::mpsc::channel::<()>());
    let guard = hold(connect(&server.url()).await.lock("k").ttl(SHORT_TTL)).await;
    drop(guard.lease().spawn_blocking(move || ended.recv()));
    guard.release().await.unwrap();
    until_renewed(&server, "k").await;
}

/// Redis checks the ACL for all of a script's keys before running it, so one forbidden key makes
/// Redis reject the whole batch. The other locks must still be renewed.
#[tokio::test]
#[ignore = "races a clock"]
async fn other_locks_in_a_batch_are_still_renewed_if_the_acl_denies_access_to_one_key() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let (_forbidden, guards) = tokio::join!(
        take(&manager, "other", SHORT_TTL),
        take(&manager, "k", SHORT_TTL)
    );
    server
        .query::<()>(cmd("ACL").arg(&["SETUSER", "default", "resetkeys", "~lock:{k*"]))
        .await
        .unwrap();
    assert_renewed(&guards).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn an_acl_error_during_a_renewal_is_not_treated_as_a_lost_lock() {
    let server = Server::start().await;
    let guards = take(&connect(&server.url()).await, "k", SHORT_TTL).await;
    server
        .query::<()>(cmd("ACL").arg(&["SETUSER", "default", "-get"]))
        .await
        .unwrap();
    let refused = async || {
        !server
            .query::<Vec<redis::Value>>(cmd("ACL").arg("LOG"))
            .await
            .unwrap()
            .is_empty()
    };
    eventually("a refused renewal", refused).await;
    server
        .query::<()>(cmd("ACL").arg(&["SETUSER", "default", "+get"]))
        .await
        .unwrap();
    assert_renewed(&guards).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn locks_are_still_renewed_if_their_batch_fails_with_a_crossslot_error() {
    let cluster = Cluster::start(1, 0).await;
    let guards = take(&connect(&cluster.nodes[0].url()).await, "k", SHORT_TTL).await;
    assert_renewed(&guards).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn all_locks_are_reported_as_lost_if_the_server_restarts_without_its_data() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let guards = join_all(
        Mode::ALL.map(|mode| hold(mode.lock(&manager, &format!("{mode:?}")).ttl(2 * SHORT_TTL))),
    )
    .await;
    server.restart().await;
    for guard in &guards {
        assert_eq!(
            soon("the loss", guard.lease().lost()).await,
            LostReason::Gone
        );
    }
    assert_eq!(server.dbsize().await, 0, "a lost lock was taken again");
}
