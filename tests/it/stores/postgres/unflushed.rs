//! Crashes the server, or fails over to a synchronous standby, right after one step of a contended
//! turn. The server's WAL writer is frozen, so a commit that doesn't wait for its flush is lost.

use distlock::{LockError, LockGuard, LockManager};
use harness::eventually::{eventually, soon};
use harness::postgres::Postgres;
use rstest::rstest;

use super::locks;
use crate::calls::{Body, FOREVER, hold};

struct Cluster {
    primary: Postgres,
    standby: Option<Postgres>,
    locks: LockManager,
}

impl Cluster {
    async fn start(has_standby: bool) -> Cluster {
        let primary = Postgres::start().await;
        let locks = locks(&primary.url()).await;
        let standby = if has_standby {
            Some(primary.standby(true).await)
        } else {
            None
        };
        Cluster {
            primary,
            standby,
            locks,
        }
    }

    /// Adds a waiter that never claims the lock, so that no later grant flushes the log.
    async fn add_idle_waiter(&self) {
        let join =
            "SELECT distlock_acquire_or_queue('{k}', '{idle}', '', 0, 1000, '{}', true, 3600000)";
        self.primary.run(join).await;
    }

    /// Kills the primary, and returns the server that takes over.
    async fn fail(&self) -> &Postgres {
        self.primary.kill();
        let Some(standby) = &self.standby else {
            self.primary.restart().await;
            return &self.primary;
        };
        standby.promote().await;
        standby
    }
}

async fn hold_fenced(locks: LockManager) -> LockGuard {
    hold(
        locks
            .lock("k")
            .fencing_token(true)
            .ttl(FOREVER)
            .wait(FOREVER),
    )
    .await
}

/// Returns whether the server has `k` as held, under the guard's fencing token.
async fn is_held_with(server: &Postgres, token: distlock::FencingToken) -> bool {
    let row = format!("SELECT FROM distlock_locks WHERE fence = {token} AND expires > now()");
    !server.query(&row).await.is_empty()
}

#[rstest]
#[tokio::test]
async fn a_lost_release_only_keeps_the_lock_held(#[values(false, true)] has_standby: bool) {
    // Another commit, such as a sweep's, may happen to flush the release.
    for _ in 0..10 {
        let cluster = Cluster::start(has_standby).await;
        let guard = hold_fenced(cluster.locks.clone()).await;
        let token = guard.lease().fencing_token().unwrap();
        cluster.add_idle_waiter().await;

        cluster.primary.freeze_wal_writer().await;
        guard.release().await.unwrap();
        let server = cluster.fail().await;
        if !is_held_with(server, token).await {
            continue;
        }

        let later = locks(&server.url()).await;
        assert!(later.lock("k").acquire().await.unwrap_err().is_busy());
        server
            .run("UPDATE distlock_locks SET expires = now(); DELETE FROM distlock_callers")
            .await;
        assert!(hold_fenced(later).await.lease().fencing_token().unwrap() > token);
        return;
    }
    panic!("every release was flushed");
}

#[rstest]
#[tokio::test]
async fn the_next_grant_survives(#[values(false, true)] has_standby: bool) {
    let cluster = Cluster::start(has_standby).await;
    let first = hold_fenced(cluster.locks.clone()).await;
    let second = tokio::spawn(hold_fenced(locks(&cluster.primary.url()).await));
    let claims = "SELECT FROM pg_stat_activity WHERE query LIKE 'WITH claimed AS%'";
    eventually("the waiter to use the fast path", async || {
        !cluster.primary.query(claims).await.is_empty()
    })
    .await;
    cluster.add_idle_waiter().await;

    cluster.primary.freeze_wal_writer().await;
    first.release().await.unwrap();
    let second = soon("the waiter's turn", second).await.unwrap();

    let token = second.lease().fencing_token().unwrap();
    assert!(is_held_with(cluster.fail().await, token).await);
}

#[rstest]
#[tokio::test]
async fn a_result_that_is_saved_with_the_release_survives(
    #[values(false, true)] has_standby: bool,
) {
    let cluster = Cluster::start(has_standby).await;
    let body = Body::default();
    let pay = |locks: &LockManager, receipt: u32| {
        let work = body.clone().future(Ok::<_, LockError>(receipt));
        tokio::spawn(
            locks
                .lock("k")
                .ttl(FOREVER)
                .idempotent(FOREVER)
                .name("work")
                .run(work),
        )
    };
    let first = pay(&cluster.locks, 1);
    body.until_running().await;
    cluster.add_idle_waiter().await;

    cluster.primary.freeze_wal_writer().await;
    body.finish();
    first.await.unwrap().unwrap();

    let later = locks(&cluster.fail().await.url()).await;
    assert_eq!(pay(&later, 2).await.unwrap().unwrap(), 1);
}
