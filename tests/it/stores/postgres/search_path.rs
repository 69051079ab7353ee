//! Tests that a search path never moves distlock's tables, and never lets tenants share results by
//! accident.

use distlock::{LockError, LockManager};
use harness::postgres::Database;
use tracing::Level;

use super::{client, locks};
use crate::events::{capture_logs, logs_containing};
use crate::fixture::{LONG, builder};

/// Returns the saved invoice for order 1, or else creates one for `tenant`.
async fn invoice(locks: &LockManager, tenant: &str) -> String {
    let request = locks.lock("invoice:1").wait(LONG).idempotent(60 * LONG);
    let create = async { Ok::<_, LockError>(tenant.to_owned()) };
    request.name("invoice").run(create).await.unwrap()
}

fn url_of(database: &Database, tenant: &str) -> String {
    format!("{}?options=-csearch_path%3D{tenant}", database.url())
}

async fn rejection(url: &str) -> String {
    builder(url).build().await.unwrap_err().to_string()
}

#[tokio::test]
async fn following_the_advice_gives_each_tenant_its_own_results() {
    let database = Database::create().await;
    for tenant in ["acme", "globex"] {
        let url = url_of(&database, tenant);
        let error = rejection(&url).await;
        assert!(error.contains(&format!("`schema={tenant}`")), "{error}");

        let locks = locks(&format!("{url}&schema={tenant}")).await;
        assert_eq!(invoice(&locks, tenant).await, tenant);
    }
}

#[tokio::test]
async fn following_the_advice_keeps_the_results_in_the_default_schema() {
    let database = Database::create().await;
    invoice(&locks(&database.url()).await, "saved").await;

    let url = url_of(&database, "acme");
    let error = rejection(&url).await;
    assert!(error.contains("`schema=public`"), "{error}");

    for chosen in [
        builder(format!("{url}&schema=public")),
        builder(format!("{url}&prefix=public")),
        builder(&url).schema("public"),
        builder(&url).prefix("public"),
    ] {
        let locks = chosen.build().await.unwrap();
        assert_eq!(invoice(&locks, "acme").await, "saved");
    }
}

#[tokio::test]
async fn options_are_rejected_exactly_if_the_server_would_use_another_schema() {
    let database = Database::create().await;
    let schemas = r#"CREATE SCHEMA acme; CREATE SCHEMA "Acme, ""EU""""#;
    database.run(schemas).await;

    for (options, expected) in [
        ("-c search_path=acme", "acme"),
        ("-csearch_path=acme,public", "acme"),
        ("--search_path=acme", "acme"),
        ("--Search-Path=ACME", "acme"),
        ("-ecsearch_path=acme", "acme"),
        ("-c\twork_mem=8MB\n-c  search\\_path=\\ acme", "acme"),
        (r#"-csearch_path="$user",\ acme"#, "acme"),
        (r#"-csearch_path="Acme,\ ""EU""""#, r#"Acme, "EU""#),
        ("-csearch_path=public -csearch_path=acme", "acme"),
        ("-csearch_path=acme -csearch_path=public", "public"),
        ("-csearch_path=PUBLIC", "public"),
        (r#"-csearch_path="$user",\ public"#, "public"),
        ("-csearch_path=$user,public,pg_catalog,pg_temp", "public"),
        ("-cshop.search_path=acme", "public"),
        (r"-capplication_name=a\ -csearch_path=acme", "public"),
    ] {
        let url = format!("{}?options={}", database.url(), encoded(options));
        let client = client(&url).await;
        let row = client.query_one("SELECT current_schema()::text", &[]).await;
        assert_eq!(row.unwrap().get::<_, &str>(0), expected, "{options}");

        if expected == "public" {
            builder(&url).build().await.expect(options);
        } else {
            let advice = format!("`schema={}`", encoded(expected));
            let error = rejection(&url).await;
            assert!(error.contains(&advice), "{options}: {error}");
        }
    }
}

fn encoded(text: &str) -> String {
    let encode = |character: char| match character {
        'a'..='z' | 'A'..='Z' => character.to_string(),
        _ => format!("%{:02X}", u32::from(character)),
    };
    text.chars().map(encode).collect()
}

#[tokio::test]
async fn a_search_path_set_on_the_server_logs_a_warning_and_does_not_move_the_tables() {
    capture_logs();
    let database = Database::create().await;
    let set_search_path = "DO $$ BEGIN
        EXECUTE format('ALTER DATABASE %I SET search_path = tenant_one', current_database());
    END $$";
    database.run(set_search_path).await;

    let chosen = builder(database.url()).schema("public");
    chosen.build().await.unwrap();
    assert_eq!(logs_containing(Level::WARN, "tenant_one"), [""; 0]);

    locks(&database.url()).await;
    let warnings = logs_containing(Level::WARN, "tenant_one");
    assert!(
        matches!(&warnings[..], [only] if only.contains(".schema()")),
        "{warnings:?}"
    );
    database.run("SELECT FROM public.distlock_locks").await;
}
