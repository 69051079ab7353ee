//! Tests specific to MySQL and MariaDB: the table, server settings and connection options.

mod client;

use std::time::{Duration, Instant};

use distlock::{LockManager, Severity};
use futures_util::future::join_all;
use harness::certificates::Certificates;
use harness::eventually::eventually;
use harness::mysql::Mysql;

use crate::calls::{hold, lock_and_release};
use crate::fixture::{LONG, TIMEOUT, builder, connect};
use crate::stores::file::{has_the_records_of_format_1, pay};

async fn refusal(url: String) -> String {
    builder(url).build().await.unwrap_err().to_string()
}

#[tokio::test]
async fn migrate_creates_a_table_in_which_similar_keys_do_not_collide() {
    let server = Mysql::start("--sql-mode=NO_BACKSLASH_ESCAPES,ANSI --autocommit=0").await;
    let locks = builder(server.url()).build().await.unwrap();
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains("`LockManager::migrate`"),
        "{error}"
    );
    locks.migrate().await.unwrap();
    for (key, value) in [
        "a",
        "A",
        "a ",
        "ä",
        "'; DROP TABLE x; -- \\",
        &"k".repeat(1_024),
    ]
    .into_iter()
    .zip(0..)
    {
        assert_eq!(
            [
                pay(&locks, key, value).await.unwrap(),
                pay(&locks, key, 99).await.unwrap()
            ],
            [value; 2]
        );
    }
    crate::manager::config::prefixes_are_apart(&server.url()).await;

    // Check that a read-only user can inspect locks, and that distlock rejects a user who has
    // enough privileges to acquire a lock but not to release it.
    server
        .run("CREATE USER few; GRANT SELECT ON shop.distlock_records TO few")
        .await;
    let url = format!("mysql://few@/shop?socket={}", server.socket());
    let few = connect(&url).await;
    assert!(few.status("a").await.unwrap().result.is_some());
    for right in ["INSERT", "UPDATE"] {
        server
            .run(&format!("GRANT {right} ON shop.distlock_records TO few"))
            .await;
        assert!(
            refusal(url.clone())
                .await
                .contains("database user needs SELECT")
        );
        assert!(
            few.lock("k")
                .acquire()
                .await
                .unwrap_err()
                .to_string()
                .contains("database user needs SELECT")
        );
    }
    server
        .run("GRANT DELETE ON shop.distlock_records TO few")
        .await;
    lock_and_release(&few, "k").await;

    server
        .run("UPDATE shop.distlock_records SET record = 'record 2' WHERE name = 'a'; COMMIT")
        .await;
    assert!(
        pay(&locks, "a", 99)
            .await
            .unwrap_err()
            .to_string()
            .contains("is damaged")
    );
    assert_eq!(pay(&locks, "A", 99).await.unwrap(), 1);
}

#[tokio::test]
async fn format_1_rows_can_be_read_and_expired_rows_are_swept() {
    let server = Mysql::start("").await;
    server
        .run(concat!(
            "USE shop;",
            include_str!("../../fixtures/mysql-1.sql")
        ))
        .await;
    let rows: Vec<_> = (0..2_500)
        .map(|key| format!("('', '{key}', {key}, 0, 1, 'record 1\\ntoken 0\\n')"))
        .collect();
    server
        .run(&format!(
            "INSERT INTO shop.distlock_records VALUES {}",
            rows.join(",")
        ))
        .await;
    let locks = connect(&server.url()).await;
    assert_eq!(locks.list("").into_vec().await.unwrap()[0].key, "api");
    eventually("the sweep", async || {
        server
            .query("SELECT name FROM shop.distlock_records")
            .await
            .len()
            == 3
    })
    .await;
    has_the_records_of_format_1(&locks).await;
}

/// Returns a server with 1,500 live rows, plus an expired row for each key in `expired`.
async fn littered(expired: &[&str]) -> Mysql {
    let server = Mysql::start("").await;
    connect(&server.url()).await.shutdown(LONG).await;
    let live = (0..1_500).map(|key| format!("('', 'live{key}', 1, 0, ~0, '')"));
    let expired = expired.iter().map(|key| expired_row(key));
    insert(&server, live.chain(expired)).await;
    server
}

fn expired_row(key: &str) -> String {
    format!("('', '{key}', 1, 0, 1, 'record 1\\ntoken 0\\n')")
}

async fn insert(server: &Mysql, rows: impl Iterator<Item = String>) {
    let rows = rows.collect::<Vec<_>>().join(",");
    server
        .run(&format!("INSERT INTO shop.distlock_records VALUES {rows}"))
        .await;
}

async fn count(server: &Mysql, condition: &str) -> usize {
    let sql = format!("SELECT name FROM shop.distlock_records WHERE {condition}");
    server.query(&sql).await.len()
}

#[tokio::test]
async fn several_short_lived_processes_together_sweep_all_expired_rows() {
    let server = littered(&["a", "live5x", "live999x", "z"]).await;
    eventually("the sweeps", async || {
        builder(server.url())
            .build()
            .await
            .unwrap()
            .shutdown(LONG)
            .await;
        count(&server, "expires = 1").await == 0
    })
    .await;
    assert_eq!(count(&server, "TRUE").await, 1_500);
}

#[tokio::test]
async fn the_cleanup_returns_to_the_first_row_even_while_new_keys_keep_being_added() {
    let server = littered(&["z"]).await;
    // Appends 1,000 rows, which is one page of the sweep. Only the last row is expired, so once
    // that row is deleted, we know that the sweep has finished the page.
    let append = async |page: usize| {
        let live = (0..999).map(|key| format!("('', 'z{page:04}-{key}', 1, 0, ~0, '')"));
        insert(&server, live.chain([expired_row(&format!("z{page:04}x"))])).await;
    };
    append(0).await;
    append(1).await;
    let locks = builder(server.url()).build().await.unwrap();
    for page in 2.. {
        assert!(page < 30, "the sweep never returns to the first key");

        let begin = Instant::now();
        while count(&server, "expires = 1 AND name > 'z'").await > 2 {
            assert!(begin.elapsed() < LONG, "the sweep has stopped");
            // Keep the lock manager busy with writes. If it were idle, it would stop sweeping at
            // the first page without any expired rows.
            join_all((0..20).map(async |key| lock_and_release(&locks, &format!("k{key}")).await))
                .await;
            // Pause between polls.
            tokio::time::sleep(Duration::from_millis(100)).await;
            if page > 5 && count(&server, "name = 'a'").await == 0 {
                return;
            }
        }
        append(page).await;
        if page == 5 {
            insert(&server, [expired_row("a")].into_iter()).await;
        }
    }
}

#[tokio::test]
async fn a_read_only_server_is_skipped_in_favor_of_the_next_host() {
    let (first, second) = tokio::join!(Mysql::start(""), Mysql::start(""));
    drop((connect(&first.url()).await, connect(&second.url()).await));
    // Grant all privileges, so that `app` is able to write even to a read-only server.
    first.run("GRANT ALL ON *.* TO app").await;
    second.run("SET GLOBAL read_only = 1").await;
    assert!(refusal(second.url()).await.contains("is read-only"));
    let locks = connect(&first.url_at(&format!("{},{}", second.address(), first.address()))).await;
    pay(&locks, "before", 1).await.unwrap();
    first.run("SET GLOBAL read_only = 1").await;
    second.run("SET GLOBAL read_only = 0").await;
    let _held = hold(locks.lock("after").wait(60 * TIMEOUT)).await;
    assert_eq!(first.entries("").await, [("before".to_owned(), "result")]);
    assert_eq!(second.entries("").await, [("after".to_owned(), "holds")]);
}

#[tokio::test]
async fn a_user_that_can_update_only_some_columns_is_rejected() {
    let server = Mysql::start("").await;
    connect(&server.url()).await;
    let grant = "REVOKE ALL ON shop.* FROM app;
        GRANT SELECT, INSERT, DELETE, UPDATE (stamp) ON shop.distlock_records TO app";
    server.run(grant).await;

    let error = builder(server.url()).build().await.unwrap_err();
    assert!(error.to_string().contains("UPDATE"), "{error}");
}

#[tokio::test]
async fn doctor_reports_dangerous_settings() {
    let server = Mysql::start("").await;
    let locks = builder(server.url()).build().await.unwrap();
    let errors = async |locks: &LockManager| -> Vec<_> {
        let findings = locks.diagnose().await.into_iter();
        findings
            .filter(|finding| finding.severity == Severity::Error)
            .map(|finding| finding.check)
            .collect()
    };
    assert!(errors(&locks).await.contains(&"tables"));
    locks.migrate().await.unwrap();
    assert_eq!(errors(&locks).await, [""; 0]);
    server
        .run("SET GLOBAL innodb_flush_log_at_trx_commit = 2")
        .await;
    assert_eq!(errors(&locks).await, ["persistence"]);
}

#[tokio::test]
async fn tls_verification_follows_the_url_parameters() {
    let files = Certificates::new();
    let [ca, cert, key, stranger] =
        ["ca.pem", "cert.pem", "key.pem", "stranger.pem"].map(|name| files.path(name));
    let server = Mysql::start(&format!("--ssl-ca={ca} --ssl-cert={cert} --ssl-key={key}")).await;
    let url = |query: &str| format!("{}?{query}", server.url());
    server.run("ALTER USER app REQUIRE SSL").await;
    for query in [
        String::new(),
        "ssl-mode=REQUIRED".to_owned(),
        format!("ssl-mode=VERIFY_IDENTITY&ssl-ca={ca}"),
    ] {
        lock_and_release(&connect(&url(&query)).await, "k").await;
    }
    assert!(
        refusal(url("ssl-mode=DISABLED"))
            .await
            .contains("Access denied")
    );
    for query in [
        "ssl-mode=VERIFY_IDENTITY".to_owned(),
        format!("cacert={stranger}"),
    ] {
        let error = builder(url(&query)).build().await.unwrap_err();
        assert!(
            !error.is_transient() && error.to_string().contains("certificate"),
            "{error}"
        );
    }
    // The certificate is for another host. `127.1` is the same address under another name.
    let other_name = url(&format!("cacert={ca}")).replace("127.0.0.1", "127.1");
    let error = builder(other_name).build().await.unwrap_err();
    assert!(!error.is_transient(), "{error}");

    server.run("ALTER USER app REQUIRE X509").await;
    assert!(refusal(url("")).await.contains("Access denied"));
    let identity = format!(
        "ssl-cert={}&ssl-key={}",
        files.path("client.pem"),
        files.path("client.key")
    );
    lock_and_release(&connect(&url(&identity)).await, "k").await;

    let plain = Mysql::start("--loose-tls-version= --loose-skip-ssl").await;
    lock_and_release(&connect(&plain.url()).await, "k").await;
    assert!(
        refusal(plain.url() + "?ssl-mode=REQUIRED")
            .await
            .contains("doesn't support TLS")
    );
}
