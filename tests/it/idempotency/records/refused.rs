//! Tests what happens when the store renews the lock but refuses to save the result.

use std::time::Duration;

use distlock::{LockError, LockManager};
use harness::server::Server;
use tracing::Level;

use crate::calls::FOREVER;
use crate::events::{capture_logs, expect_event};
use crate::fixture::{LONG, connect};
use crate::stores::redis::redis_key;

async fn pay(
    locks: &LockManager,
    key: &str,
    work: impl Future<Output = &str>,
) -> Result<String, LockError> {
    capture_logs();
    let request = locks
        .lock(key)
        .ttl(Duration::from_secs(6))
        .wait(LONG)
        .idempotent(FOREVER)
        .name("work");
    request.run(async { Ok(work.await.to_owned()) }).await
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_result_rejected_by_the_store_logs_an_error_and_releases_the_lock() {
    let (server, key) = (Server::start().await, "refused:acl");
    let locks = connect(&server.url()).await;
    let revoke = async {
        let only_the_lock = [
            "SETUSER",
            "default",
            "resetkeys",
            &format!("~{}", redis_key(key)),
        ];
        server
            .query::<()>(redis::cmd("ACL").arg(&only_the_lock))
            .await
            .unwrap();
        "receipt"
    };
    assert_eq!(pay(&locks, key, revoke).await.unwrap(), "receipt");
    let report = &expect_event(key, "not saved", Level::ERROR).await.fields["message"];
    assert!(
        report.contains("is missing the ACL permission")
            && report.contains("will run the function again"),
        "{report}"
    );
    crate::stores::redis::until_free(&server, key).await;
}

#[cfg(feature = "postgres")]
mod postgres {
    use super::*;

    async fn refusing() -> (harness::postgres::Database, LockManager, LockManager) {
        let database = harness::postgres::Database::create().await;
        let (locks, other) = (
            connect(&database.url()).await,
            connect(&database.url()).await,
        );
        database.run("ALTER TABLE distlock_results ADD CONSTRAINT picky CHECK (result NOT LIKE '%first%')").await;
        (database, locks, other)
    }

    #[tokio::test]
    #[ignore = "races a clock"]
    async fn a_rejected_result_is_replaced_by_an_error_record_that_prevents_a_rerun() {
        let (_database, locks, other) = refusing().await;
        assert_eq!(pay(&locks, "k", async { "first" }).await.unwrap(), "first");
        let retry = pay(&other, "k", async { "second" }).await;
        assert!(
            matches!(retry, Err(LockError::UnreadableResult { .. })),
            "{retry:?}"
        );
        drop(other.lock("k").wait(LONG).acquire().await.unwrap());
    }

    #[tokio::test]
    async fn a_shutdown_immediately_replaces_a_rejected_result_with_an_error_record() {
        let (_database, locks, other) = refusing().await;
        locks
            .lock("k")
            .idempotent(FOREVER)
            .name("work")
            .run(async { Ok::<_, LockError>("first".to_owned()) })
            .await
            .unwrap();
        locks.shutdown(LONG).await;
        assert!(crate::idempotency::records::stored(&other, "k").await["error"].is_string());
    }

    #[tokio::test]
    #[ignore = "races a clock"]
    async fn the_result_is_saved_if_the_store_is_fixed_within_the_ttl() {
        let ((database, locks, other), key) = (refusing().await, "refused:fixed");
        capture_logs();
        locks
            .lock(key)
            .idempotent(FOREVER)
            .name("work")
            .run(async { Ok::<_, LockError>("first".to_owned()) })
            .await
            .unwrap();
        expect_event(key, "not saved yet", Level::DEBUG).await;
        database
            .run("ALTER TABLE distlock_results DROP CONSTRAINT picky")
            .await;
        assert_eq!(pay(&other, key, async { "second" }).await.unwrap(), "first");
    }
}
