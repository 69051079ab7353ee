//! Tests that `doctor` detects deliberately wrong settings on otherwise healthy servers.

use std::time::Duration;

use harness::etcd;
use harness::postgres::{Pooler, Postgres};
use harness::proxy::Way;
use redis::cmd;
use serde_json::{Value, json};

use super::*;

/// Asserts that `doctor` reports exactly the expected problems, and suggests a fix for each. A
/// problem is written as its severity and the name of its check, such as `error eviction`.
async fn finds(url: &str, options: &str, expected: &[&str]) {
    let Ended { code, stdout, .. } =
        output(&mut distlock(url, &format!("doctor --json{options}"))).await;
    let report: Value = serde_json::from_str(&stdout).unwrap();
    let problems: Vec<_> = report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|one| one["severity"] != "ok")
        .collect();
    let mut names: Vec<_> = problems
        .iter()
        .map(|one| format!("{} {}", one["severity"], one["check"]).replace('"', ""))
        .collect();
    names.dedup();
    assert_eq!(names, expected, "{report:#}");
    assert!(problems.iter().all(|problem| problem["fix"].is_string()));
    assert_eq!(
        code,
        Some(i32::from(
            expected.iter().any(|name| name.starts_with("error"))
        ))
    );
}

#[tokio::test]
async fn doctor_reports_the_memory_store_as_an_error() {
    finds("memory://", "", &["error store"]).await;
}

#[tokio::test]
async fn doctor_reports_unsafe_settings_and_missing_permissions_on_redis() {
    let server = Server::options()
        .directive("appendonly", "yes")
        .directive("repl-diskless-sync-delay", "0")
        .start()
        .await;
    let (url, run) = (server.url(), async |line: &str| {
        let mut words = line.split(' ');
        server
            .query::<()>(cmd(words.next().unwrap()).arg(words.collect::<Vec<_>>()))
            .await
            .unwrap();
    });
    finds(&url, "", &[]).await;
    for (wrong, right, expected) in [
        (
            "CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru",
            "CONFIG SET maxmemory-policy noeviction",
            "error eviction",
        ),
        (
            "ACL SETUSER default -evalsha",
            "ACL SETUSER default +evalsha",
            "error permissions",
        ),
        (
            "ACL SETUSER default -scan",
            "ACL SETUSER default +scan",
            "warning permissions",
        ),
        (
            "ACL SETUSER default -subscribe",
            "ACL SETUSER default +subscribe",
            "warning permissions",
        ),
        (
            "ACL SETUSER default -info",
            "ACL SETUSER default +info",
            "unknown settings",
        ),
        (
            "CONFIG SET appendonly no",
            "CONFIG SET appendonly yes",
            "error persistence",
        ),
    ] {
        run(wrong).await;
        finds(&url, "", &[expected]).await;
        run(right).await;
    }
    let replica = Server::options()
        .directive("appendonly", "yes")
        .start()
        .await;
    replica
        .query::<()>(cmd("REPLICAOF").arg(server.address().split(':').collect::<Vec<_>>()))
        .await
        .unwrap();
    let is_online = async || {
        server
            .query::<String>(&cmd("INFO"))
            .await
            .unwrap()
            .contains("state=online")
    };
    eventually("the replica", is_online).await;
    finds(&url, "", &["warning replicas"]).await;
    eventually("the replica's data", async || {
        replica
            .query::<String>(&cmd("INFO"))
            .await
            .unwrap()
            .contains("master_link_status:up")
    })
    .await;
    finds(&replica.url(), "", &["error replicas"]).await;
    finds(&url, " --replica-acks 1", &[]).await;
    server.kill();
    finds(&url, "", &["error connection"]).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn doctor_warns_about_high_latency() {
    let server = Server::options()
        .directive("appendonly", "yes")
        .linked()
        .start()
        .await;
    server
        .link()
        .unwrap()
        .delay(Way::Replies, Duration::from_millis(130));
    // Retry, because on a slow machine connecting can take longer than the timeout.
    eventually("a warning of latency", async || {
        let text = output(&mut distlock(
            &server.url_at(&server.announced()),
            "doctor --timeout 500ms",
        ))
        .await
        .stdout;
        text.lines()
            .any(|line| line.starts_with("warning") && line.contains("latency"))
    })
    .await;
}

#[tokio::test]
async fn doctor_reports_missing_tables_and_unsafe_settings_on_postgres() {
    let server = Postgres::options()
        .setting("fsync", "on")
        .setting("autovacuum", "on")
        .start()
        .await;
    let url = server.url();
    finds(&url, "", &["error tables"]).await;
    assert_eq!(output(&mut distlock(&url, "migrate")).await.code, Some(0));
    finds(&url, "", &[]).await;
    for (wrong, right, expected) in [
        (
            "ALTER TABLE distlock_locks SET UNLOGGED",
            "ALTER TABLE distlock_locks SET LOGGED",
            "error persistence",
        ),
        (
            "ALTER ROLE postgres SET synchronous_commit = off",
            "ALTER ROLE postgres RESET ALL",
            "error persistence",
        ),
        (
            "GRANT SELECT ON distlock_results TO public",
            "REVOKE ALL ON distlock_results FROM public",
            "warning permissions",
        ),
    ] {
        server.run(wrong).await;
        finds(&url, "", &[expected]).await;
        server.run(right).await;
    }
    let pooler = Pooler::start(&server).await;
    finds(&server.url_at(&pooler.address()), "", &["warning pooler"]).await;
    let _standby = server.standby(false).await;
    eventually("the standby", async || {
        !server
            .query("SELECT 1 FROM pg_stat_replication")
            .await
            .is_empty()
    })
    .await;
    finds(&url, "", &["warning replicas"]).await;
}

#[tokio::test]
async fn postgres_permission_checks_handle_unreadable_catalogs_and_row_level_security() {
    const REFUSES: &str = "ALTER TABLE distlock_results ENABLE ROW LEVEL SECURITY;
        CREATE POLICY everything ON distlock_results USING (true);
        CREATE POLICY nothing ON distlock_results AS RESTRICTIVE FOR INSERT WITH CHECK (false)";
    let server = Postgres::options()
        .setting("fsync", "on")
        .setting("autovacuum", "on")
        .start()
        .await;
    let migrated = output(&mut distlock(&server.url(), "migrate")).await;
    assert_eq!(migrated.code, Some(0));
    let setup = "CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app;
        REVOKE SELECT ON pg_proc FROM PUBLIC";
    server.run(setup).await;
    let url = format!("postgres://app@{}/postgres", server.address());
    let pay = async || output(&mut distlock(&url, "run k --idempotent 1h echo paid")).await;

    server
        .run("REVOKE INSERT ON distlock_results FROM app")
        .await;
    let refused = pay().await;
    assert_eq!((refused.code, &*refused.stdout), (Some(125), ""));
    finds(&url, "", &["unknown tables", "error permissions"]).await;
    server.run("GRANT INSERT ON distlock_results TO app").await;
    let paid = pay().await;
    assert_eq!((&*paid.stdout, &*paid.stderr), ("paid\n", ""));
    finds(&url, "", &["unknown tables"]).await;

    server.run(REFUSES).await;
    let problems = ["unknown tables", "error permissions", "warning permissions"];
    finds(&url, "", &problems).await;
    let hide = "DROP POLICY nothing ON distlock_results; REVOKE SELECT ON pg_policy FROM PUBLIC";
    server.run(hide).await;
    assert!(
        pay()
            .await
            .stderr
            .contains("failed to check the row-level security policies")
    );
    finds(&url, "", &["unknown tables", "unknown permissions"]).await;
    let left = "SELECT FROM distlock_results WHERE key LIKE 'distlock-doctor%'";
    assert_eq!(server.query(left).await.len(), 0);
}

/// Imitates PostgreSQL 10. The server reports that version, and fails any query that uses
/// `starts_with`, because version 10 doesn't have that function.
#[tokio::test]
async fn an_unsupported_postgres_version_is_reported() {
    const AS_VERSION_10: &str = "
        CREATE FUNCTION public.current_setting(name text) RETURNS text LANGUAGE sql
            AS $$ SELECT CASE name WHEN 'server_version_num' THEN '100023' ELSE pg_catalog.current_setting(name) END $$;
        CREATE FUNCTION public.starts_with(text, text) RETURNS void LANGUAGE sql AS '';
        ALTER ROLE postgres SET search_path = public, pg_catalog";
    let server = Postgres::options().start().await;
    server.run(AS_VERSION_10).await;
    finds(&server.url(), "", &["error version"]).await;
}

#[tokio::test]
async fn tls_without_host_name_verification_triggers_a_warning() {
    let files = harness::certificates::Certificates::new();
    let [ca, cert, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| files.path(name));
    let postgres = Postgres::options().tls(&files.pem("cert.pem"), &files.pem("key.pem"));
    let options = format!("--ssl-ca={ca} --ssl-cert={cert} --ssl-key={key}");
    let (postgres, mysql) = tokio::join!(postgres.start(), harness::mysql::Mysql::start(&options));
    let (postgres, mysql) = (postgres.url(), mysql.url());

    for (url, query, severity) in [
        (&postgres, "sslmode=prefer", "ok"),
        (&postgres, "sslmode=require", "warning"),
        (&postgres, "cacert=CA", "ok"),
        (&postgres, "sslmode=prefer&sslrootcert=CA", "warning"),
        (&postgres, "sslmode=verify-ca&sslrootcert=CA", "warning"),
        (&postgres, "sslmode=verify-full&cacert=CA", "ok"),
        (&mysql, "ssl-mode=PREFERRED", "ok"),
        (&mysql, "ssl-mode=REQUIRED", "warning"),
        (&mysql, "ssl-mode=REQUIRED&ssl-ca=CA", "ok"),
        (&mysql, "ssl-mode=VERIFY_CA&ssl-ca=CA", "ok"),
    ] {
        let url = format!("{url}?{}", query.replace("=CA", &format!("={ca}")));
        let stdout = output(&mut distlock(&url, "doctor --json")).await.stdout;
        let report: Value = serde_json::from_str(&stdout).unwrap();

        let findings = report["findings"].as_array().unwrap();
        let tls = findings.iter().find(|finding| finding["check"] == "tls");
        let tls = tls.expect(&stdout);
        assert_eq!(tls["severity"], severity, "{query}: {tls}");
        let names_the_risk = tls["found"].as_str().unwrap().contains("host name");
        assert_eq!(names_the_risk, severity == "warning", "{query}: {tls}");
    }
}

#[tokio::test]
async fn doctor_warns_about_a_single_member_cluster_and_missing_compaction_on_etcd() {
    let server = etcd::Options::single("").start().await;
    finds(&server.url(), "", &["warning replicas"]).await;
    for _ in 0..200 {
        futures_util::future::join_all((0..50).map(|_| server.put("history", ""))).await;
    }
    finds(
        &server.url(),
        "",
        &["warning replicas", "warning compaction"],
    )
    .await;
    server
        .post("kv/compaction", &json!({ "revision": 100 }))
        .await;
    finds(&server.url(), "", &["warning replicas"]).await;
}

#[tokio::test]
async fn doctor_recommends_min_replicas_to_write_for_sentinel() {
    let guarded = harness::sentinel::Guarded::start(1).await;
    let recommends_it = async |line| {
        let stdout = output(&mut distlock(&guarded.url(), line)).await.stdout;
        assert!(stdout.contains("replicas"), "{stdout}");
        stdout.contains("min-replicas-to-write")
    };
    assert!(recommends_it("doctor").await);
    assert!(!recommends_it("doctor --replica-acks 1").await);

    guarded.primary().config("min-replicas-to-write", "1").await;
    assert!(!recommends_it("doctor").await);
}

#[tokio::test]
async fn doctor_reports_a_url_that_lists_servers_from_different_clusters() {
    let (one, other) = tokio::join!(Postgres::start(), Postgres::start());
    let (first, second) = tokio::join!(
        etcd::Options::single("").start(),
        etcd::Options::single("").start()
    );
    for url in [
        one.url_at(&format!("{},{}", one.address(), other.address())),
        format!("{},{}", first.url(), second.addresses[0]),
    ] {
        let stdout = output(&mut distlock(&url, "doctor")).await.stdout;
        assert!(
            stdout.contains("two processes can hold the same lock"),
            "{stdout}"
        );
    }
}
