//! Tests setups on PostgreSQL. Each setup has its own database or schema.

use futures_util::future::join_all;
use harness::dns::MovingName;
use harness::postgres::{Pooler, Postgres, query_at};
use harness::proxy::Proxy;

use crate::row::Row;
use crate::table::Table;

/// The privileges that the manual requires.
const GRANTS: &str = "REVOKE ALL ON SCHEMA public FROM PUBLIC;
    GRANT USAGE ON SCHEMA public TO app;
    GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app";

/// The permission setups to test. Each has a description, a database name, and extra SQL to run as
/// an administrator after `GRANTS`.
const RIGHTS: &[[&str; 3]] = &[
    ["the grants of the guide", "guide", ""],
    [
        "hidden pg_proc",
        "hidden",
        "REVOKE SELECT ON pg_proc FROM PUBLIC",
    ],
    [
        "hidden settings, roles and activity",
        "private",
        "REVOKE SELECT ON pg_settings, pg_roles, pg_stat_activity, pg_stat_replication FROM PUBLIC",
    ],
    [
        "EXECUTE only for the role",
        "functions",
        "REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC;
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO app",
    ],
    [
        "row-level security with a policy for the role",
        "policies",
        "ALTER TABLE distlock_results ENABLE ROW LEVEL SECURITY;
         CREATE POLICY app ON distlock_results TO app USING (true)",
    ],
    [
        "the grants through a group",
        "inherited",
        "REVOKE ALL ON ALL TABLES IN SCHEMA public FROM app;
         CREATE ROLE services ROLE app;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO services",
    ],
    [
        "strict defaults of the database",
        "strict",
        "ALTER DATABASE strict SET default_transaction_isolation = serializable;
         ALTER DATABASE strict SET search_path = '';
         ALTER DATABASE strict SET statement_timeout = '1min';
         ALTER DATABASE strict SET timezone = 'Asia/Kolkata'",
    ],
];

/// The schema names to test, each paired with its percent-encoded form.
const SCHEMAS: &[[&str; 2]] = &[
    ["billing_2", "billing%5F2"],
    ["app$prod", "app%24prod"],
    ["Shop-EU", "Shop%2DEU"],
    ["läden", "l%C3%A4den"],
];

/// The URL formats to test. `{}` stands for the server's address.
const URLS: &[&str] = &[
    "postgresql://app@{}/urls",
    "postgres://app:p%40ss@{}/urls?sslmode=disable",
    "postgres://{}/urls?user=app&application_name=shop&connect_timeout=60",
    "postgres://app@{}/urls?options=-c%20statement_timeout%3D60s",
    "postgres://app@{}/urls?schema=public&pgbouncer=true&connection_limit=5",
    "postgres://app@{}/urls?target_session_attrs=read-write&keepalives=1",
];

#[tokio::test]
#[ignore = "races a clock"]
async fn postgres_setups_work() {
    let table = Table::new("postgres");
    // Turn `fsync` on, because `doctor` would otherwise reject every setup.
    let server = Postgres::options().setting("fsync", "on").start().await;
    server.run("CREATE ROLE app LOGIN").await;
    tokio::join!(
        join_all(RIGHTS.iter().map(|it| rights(&table, &server, it))),
        join_all(SCHEMAS.iter().map(|it| schema(&table, &server, it))),
        prefix(&table, &server),
        missing_rights(&table, &server),
        url_forms(&table, &server),
        proxies(&table, &server),
        replicated(&table),
    );
    table.finish();
}

/// Creates a database, runs the migration and grants the privileges. Returns a [`Row`] that
/// connects to the database as the `app` role.
async fn granted<'a>(
    table: &'a Table,
    server: &Postgres,
    [name, database, changes]: &[&str; 3],
) -> Row<'a> {
    server.run(&format!("CREATE DATABASE {database}")).await;
    let owner = url("postgres", &server.address(), database);
    table.row(name, &owner).run("migrate").await;
    let sql = format!("{GRANTS}; {changes}");
    query_at(&owner, &sql).await.unwrap();
    table.row(name, url("app", &server.address(), database))
}

fn url(user: &str, address: &str, database: &str) -> String {
    format!("postgres://{user}@{address}/{database}")
}

async fn rights(table: &Table, server: &Postgres, setup: &[&str; 3]) {
    let row = granted(table, server, setup).await;
    row.use_everything().await;
    // Run the migration again with the restricted role, as a service would on every startup.
    row.run("migrate").await;
}

async fn missing_rights(table: &Table, server: &Postgres) {
    let setup = [
        "hidden pg_proc, and no INSERT on results",
        "incomplete",
        "REVOKE SELECT ON pg_proc FROM PUBLIC; REVOKE INSERT ON distlock_results FROM app",
    ];
    granted(table, server, &setup).await.use_briefly().await;

    let row = granted(table, server, &["a role that may only read", "reader", ""]).await;
    row.use_briefly().await;
    let revoke = "REVOKE INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public FROM app";
    let owner = url("postgres", &server.address(), "reader");
    query_at(&owner, revoke).await.unwrap();
    row.inspect().await;
}

async fn prefix(table: &Table, server: &Postgres) {
    let row = table.row("a prefix in each place", server.url());
    row.use_a_prefix_in_each_place('?').await;
}

/// Checks that a schema name refers to the same schema whether or not it is percent-encoded.
async fn schema(table: &Table, server: &Postgres, [name, encoded]: &[&str; 2]) {
    let pay = "run paid --idempotent 1h JOB";
    let url = format!("{}?schema=", server.url());
    let row = table.row(&format!("the schema {name}"), format!("{url}new_{name}"));
    row.run("migrate").await;
    row.run(pay).await;

    let row = table.row(&format!("the schema {name} with records"), url);
    row.run(&format!("--url $URL{encoded} migrate")).await;
    for spelling in [encoded, name] {
        row.run(&format!("--url $URL{spelling} {pay}")).await;
    }
    let schemas = format!("SELECT nspname FROM pg_namespace WHERE nspname ILIKE '{name}'");
    let schemas = server.query(&schemas).await.into_iter().flatten();
    row.observe("the schemas", &schemas.flatten().collect::<Vec<_>>());
}

async fn url_forms(table: &Table, server: &Postgres) {
    let row = granted(table, server, &["variables of libpq", "urls", ""]).await;
    row.run("PGUSER=other PGDATABASE=other PGAPPNAME=shop PGSSLMODE=prefer run k JOB")
        .await;
    for form in URLS {
        let row = table.row(form, form.replace("{}", &server.address()));
        row.run("run k JOB").await;
    }
}

async fn proxies(table: &Table, server: &Postgres) {
    let pooler = Pooler::start(server).await;
    let relay = Proxy::before_postgres(server).await;
    for (name, address, database) in [
        ("PgBouncer in transaction mode", pooler.address(), "pooled"),
        ("a TCP relay", relay.address(), "relayed"),
    ] {
        server.run(&format!("CREATE DATABASE {database}")).await;
        let row = table.row(name, url("postgres", &address, database));
        row.run("migrate").await;
        row.use_everything().await;
    }
}

async fn replicated(table: &Table) {
    let primary = Postgres::start().await;
    let moving = "a name that moves to a standby";
    table.row(moving, primary.url()).run("migrate").await;
    let standby = primary.standby(false).await;
    let hosts = format!("{},{}", standby.address(), primary.address());
    let row = table.row("a standby before the primary", primary.url_at(&hosts));
    let name = MovingName::new(primary.address(), standby.address()).await;
    let holder = table.row(moving, primary.url_at(&name.address()));
    tokio::join!(row.use_briefly(), holder.hold_during_move(&name));
}
