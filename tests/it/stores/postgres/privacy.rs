//! Tests who can read the saved results, and who can see the password.

use distlock::{Credentials, LockError, postgres};
use harness::certificates::Certificates;
use harness::postgres::{Database, Postgres, query_at};
use rstest::rstest;

use super::locks;
use crate::calls::FOREVER;
use crate::fixture::builder;

/// Default privileges like Supabase's.
const SUPABASE: &str = "CREATE ROLE anon LOGIN; CREATE ROLE authenticated LOGIN;
    CREATE ROLE web_anon LOGIN; CREATE ROLE stranger LOGIN; CREATE ROLE app LOGIN;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon, authenticated, web_anon, app, PUBLIC";

async fn migrate(server: &Postgres, uses_sql: bool) {
    if uses_sql {
        server.run(&postgres::migration("public")).await;
    } else {
        locks(&server.url()).await;
    }
}

/// Returns the roles that can read any of our tables.
async fn readers(server: &Postgres) -> Vec<&'static str> {
    let mut readers = Vec::new();
    for role in ["anon", "authenticated", "web_anon", "stranger", "app"] {
        let url = format!("postgres://{role}@{}/postgres", server.address());
        for table in ["results", "locks", "callers"] {
            let rows = query_at(&url, &format!("TABLE distlock_{table}")).await;
            readers.extend(rows.is_ok().then_some(role));
        }
    }
    readers.dedup();
    readers
}

#[rstest]
#[tokio::test]
async fn migrating_keeps_anonymous_users_out(#[values(false, true)] uses_sql: bool) {
    let server = Postgres::start().await;
    server.run(SUPABASE).await;
    migrate(&server, uses_sql).await;
    assert_eq!(readers(&server).await, ["app"]);

    // An earlier release left these privileges on its tables.
    let grant = "GRANT ALL ON ALL TABLES IN SCHEMA public TO";
    server.run(&format!("{grant} anon, authenticated")).await;
    migrate(&server, uses_sql).await;
    assert_eq!(readers(&server).await, ["app"]);

    // A role may be let in on purpose, either under row-level security or through `PUBLIC`.
    let policies = "ALTER TABLE distlock_results ENABLE ROW LEVEL SECURITY;
        GRANT SELECT ON distlock_results TO authenticated";
    server.run(policies).await;
    migrate(&server, uses_sql).await;
    assert_eq!(readers(&server).await, ["authenticated", "app"]);

    server.run(&format!("{grant} PUBLIC")).await;
    migrate(&server, uses_sql).await;
    assert!(readers(&server).await.contains(&"stranger"));
}

/// `LOCALHOST` reaches this machine, but distlock doesn't recognize it as a loopback address.
#[rstest]
#[case::remote("LOCALHOST", "", false)]
#[case::preferred("LOCALHOST", "?sslmode=prefer", false)]
#[case::loopback("127.0.0.1", "", true)]
#[case::without_tls_on_purpose("LOCALHOST", "?sslmode=disable", true)]
#[case::unverified_on_purpose("LOCALHOST", "?sslmode=require", true)]
#[tokio::test]
async fn a_token_is_sent_to_an_unverified_server_only_on_purpose(
    #[case] host: &str,
    #[case] parameters: &str,
    #[case] connects: bool,
) {
    let files = Certificates::new();
    let mut options = Postgres::options().password("token").method("password");
    if !parameters.contains("disable") {
        options = options.tls(&files.pem("cert.pem"), &files.pem("key.pem"));
    }
    let server = options.start().await;

    let address = server.address().replace("127.0.0.1", host);
    let url = format!("postgres://postgres@{address}/postgres{parameters}");
    let builder = builder(url).credentials(async || Ok(Credentials::password("token")));
    match builder.build().await {
        Ok(_) => assert!(connects),
        Err(error) => {
            assert!(!connects && !error.is_transient(), "{error}");
            assert!(error.to_string().contains("`credentials`"), "{error}");
        }
    }
}

/// The user has no privileges when it connects, because the tables don't exist yet.
#[rstest]
#[case::no_saving("INSERT ON distlock_results")]
#[case::only_known_keys("INSERT ON distlock_locks, distlock_results")]
#[tokio::test]
async fn no_work_starts_with_incomplete_privileges_that_are_granted_later(#[case] missing: &str) {
    let database = Database::create().await;
    let role = format!("late_{}", fastrand::u64(..));
    database.run(&format!("CREATE ROLE {role} LOGIN")).await;
    let url = database.url().replace("//postgres@", &format!("//{role}@"));
    let locks = builder(url).build().await.unwrap();

    database.run(&postgres::migration("public")).await;
    let grant = format!("GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}");
    let row = "INSERT INTO distlock_locks (key) VALUES ('k')";
    let incomplete = format!("{row}; {grant}; REVOKE {missing} FROM {role}");
    database.run(&incomplete).await;

    let pay = |receipt: u8| {
        let request = locks.lock("k").idempotent(FOREVER).name("work");
        request.run(async move { Ok::<_, LockError>(receipt) })
    };
    let error = pay(1).await.unwrap_err().to_string();
    assert!(error.contains("is missing INSERT on"), "{error}");

    database.run(&grant).await;
    assert_eq!(pay(2).await.unwrap(), 2);
}
