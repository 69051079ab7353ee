//! Tests that a search path never moves distlock's tables, and never lets tenants share results by
//! accident.

use distlock::{LockError, LockManager};
use harness::postgres::Database;

use super::{client, locks};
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
        ("-csearch_path=public,acme", "public"),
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

/// Creates a role whose default search path leads to its own schema, and returns the role's URL.
async fn tenant_with_own_schema(database: &Database) -> (String, String) {
    let role = format!("tenant_{}", fastrand::u64(..));
    let setup = format!(
        "CREATE ROLE {role} LOGIN; CREATE SCHEMA AUTHORIZATION {role};
         GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}"
    );
    database.run(&setup).await;

    let url = database.url().replace("//postgres@", &format!("//{role}@"));
    (role, url)
}

#[tokio::test]
async fn a_role_with_its_own_schema_has_to_choose_one() {
    let database = Database::create().await;
    invoice(&locks(&database.url()).await, "saved").await;
    let (role, url) = tenant_with_own_schema(&database).await;

    let error = rejection(&url).await;
    assert!(error.contains(&format!("`schema={role}`")), "{error}");

    let own = locks(&format!("{url}?schema={role}")).await;
    assert_eq!(invoice(&own, "own").await, "own");
    let shared = builder(format!("{url}?schema=public")).build().await;
    assert_eq!(invoice(&shared.unwrap(), "own").await, "saved");
}

/// A call with several keys looks for its result before it waits for the start-up checks.
#[tokio::test]
async fn a_lazy_lock_manager_neither_reads_nor_deletes_the_results_of_another_tenant() {
    let database = Database::create().await;
    let transfer = async |locks: &LockManager| {
        let request = locks.lock_all(["a", "b"]).idempotent(60 * LONG);
        let work = async { Ok::<_, LockError>(()) };
        request.name("transfer").run(work).await
    };
    transfer(&locks(&database.url()).await).await.unwrap();

    let (_, url) = tenant_with_own_schema(&database).await;
    let lazy = builder(url).build_lazy().unwrap();
    for error in [transfer(&lazy).await.err(), lazy.forget("a").await.err()] {
        assert!(error.unwrap().to_string().contains("`search_path`"));
    }
}

#[tokio::test]
async fn a_search_path_is_judged_even_if_its_schemas_do_not_exist_yet() {
    let database = Database::create().await;
    for (path, other) in [
        ("later,public", Some("later")),
        (r#""$user","Later""#, Some("Later")),
        (r#""$user""#, Some("postgres")),
        (r#""$user",public,extensions"#, None),
        ("pg_catalog,public", None),
        (r#""""#, None),
        ("", None),
    ] {
        let options = encoded(&format!("-csearch_path={path}"));
        let url = format!("{}?options={options}", database.url());
        let error = builder(url).migrate(true).build().await.err();

        let Some(other) = other else {
            assert!(error.is_none(), "{path}: {error:?}");
            continue;
        };
        let error = error.expect(path).to_string();
        assert!(error.contains(&format!("`schema={other}`")), "{error}");

        let tables = database.query("SELECT FROM pg_tables WHERE tablename ~ 'distlock'");
        assert_eq!(tables.await.len(), 0, "{path}");
    }
}
