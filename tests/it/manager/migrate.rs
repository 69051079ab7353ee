//! Tests the builder's `migrate` option.

use distlock::LockManager;

use crate::calls::lock_and_release;

#[tokio::test]
async fn migrate_is_harmless_on_a_store_that_needs_no_tables() {
    for value in ["true", "false", r#""True""#] {
        let json = format!(r#"{{"url": "memory://", "migrate": {value}}}"#);
        let builder = LockManager::builder().config(serde_json::from_str(&json).unwrap());
        lock_and_release(&builder.build().await.unwrap(), "k").await;
    }

    let error = serde_json::from_str::<distlock::Config>(r#"{"migrate": "always"}"#).unwrap_err();
    assert!(error.to_string().contains("`true` or `false`"), "{error}");
}

#[cfg(all(feature = "postgres", feature = "mysql"))]
mod with_tables {
    use harness::eventually::eventually;
    use harness::mysql::Mysql;
    use harness::postgres::{Database, Postgres};
    use harness::proxy::Proxy;

    use super::lock_and_release;
    use crate::fixture::builder;

    #[tokio::test]
    async fn every_kind_of_request_waits_for_a_lazy_migration_to_create_the_tables() {
        let (postgres, mysql) = (Database::create().await, Mysql::start("").await);
        for url in [postgres.url(), mysql.url()] {
            let config = serde_json::from_str(r#"{"migrate": true}"#).unwrap();
            let locks = builder(&url).config(config).build_lazy().unwrap();

            let _answers = tokio::try_join!(
                locks.ping(),
                locks.lock("k").acquire(),
                locks.status("a"),
                locks.list("").into_vec(),
                locks.revoke("b"),
                locks.forget("c"),
                locks.doubts(""),
                locks.jobs(""),
                locks.job_status("d"),
                builder(&url).migrate(true).build(),
            )
            .unwrap();
        }
    }

    #[tokio::test]
    async fn the_tables_are_created_when_the_store_comes_up() {
        let server = Postgres::start().await;
        let proxy = Proxy::before_postgres(&server).await;
        proxy.refuse().await;

        let locks = builder(server.url_at(&proxy.address())).migrate(true);
        let locks = locks.build_lazy().unwrap();
        assert!(locks.ping().await.unwrap_err().is_transient());

        proxy.accept().await;
        let table = "SELECT 1 FROM pg_tables WHERE tablename = 'distlock_locks'";
        eventually("the table", async || !server.query(table).await.is_empty()).await;
        locks.ping().await.unwrap();
        lock_and_release(&locks, "k").await;
    }
}
