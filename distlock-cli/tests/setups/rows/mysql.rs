//! Tests setups on MariaDB. Each setup has its own database, and a user with the same name.

use futures_util::future::join_all;
use harness::dns::MovingName;
use harness::mysql::Mysql;
use harness::proxy::Proxy;
use harness::server::free_port;

use crate::row::Row;
use crate::table::Table;

/// The privileges that the manual requires.
const GRANTS: &str = "SELECT, INSERT, UPDATE, DELETE";

/// The URL formats to test. `{}` stands for the server's address.
const URLS: &[&str] = &[
    "mariadb://app:secret@{}/shop",
    "mysql://{}/shop?user=app&password=secret",
    "mysql://app:secret@{}/shop?ssl-mode=DISABLED&charset=utf8mb4",
    "mysql://app:secret@{}/shop?useSSL=false&serverTimezone=UTC&allowPublicKeyRetrieval=true",
    "mysql://app:secret@{}/shop?pool_max=10&prefer_socket=false",
    "mysql://app:secret@{}/shop?prefix=billing:",
    "mysql://app:secret@{}/shop?prefix=app$prod:",
];

#[tokio::test]
#[ignore = "races a clock"]
async fn mysql_setups_work() {
    let table = Table::new("mysql");
    let (server, replica) = tokio::join!(Mysql::start(""), Mysql::start(""));
    for server in [&server, &replica] {
        table.row("migrate", server.url()).run("migrate").await;
    }
    // A read-only server with the same table stands in for a replica.
    replica.run("SET GLOBAL read_only = ON").await;
    tokio::join!(
        join_all(URLS.iter().map(|form| url_form(&table, &server, form))),
        least_rights(&table, &server),
        role(&table, &server),
        reader(&table, &server),
        relay(&table, &server),
        socket(&table, &server),
        replicated(&table, &server, &replica),
    );
    table.finish();
}

/// Creates a database and a user, runs the migration, and then revokes `CREATE` so that the user
/// has only the documented privileges.
async fn granted<'a>(
    table: &'a Table,
    server: &Mysql,
    [name, user, address]: [&str; 3],
) -> Row<'a> {
    let setup = format!(
        "CREATE DATABASE {user}; CREATE USER {user} IDENTIFIED BY 'secret';
         GRANT CREATE, {GRANTS} ON {user}.distlock_records TO {user}"
    );
    server.run(&setup).await;
    let row = table.row(name, format!("mysql://{user}:secret@{address}/{user}"));
    row.run("migrate").await;
    revoke(server, "CREATE", user).await;
    row
}

async fn revoke(server: &Mysql, rights: &str, user: &str) {
    let sql = format!("REVOKE {rights} ON {user}.distlock_records FROM {user}");
    server.run(&sql).await;
}

async fn url_form(table: &Table, server: &Mysql, form: &str) {
    let row = table.row(form, form.replace("{}", &server.address()));
    row.run("run k --wait 60 JOB").await;
}

async fn least_rights(table: &Table, server: &Mysql) {
    let setup = ["the grants of the guide", "guide", &server.address()];
    let row = granted(table, server, setup).await;
    row.use_everything().await;
    // Run the migration again with the restricted user, as a service would on every startup.
    row.run("migrate").await;
}

async fn role(table: &Table, server: &Mysql) {
    let setup = ["the grants through a role", "indirect", &server.address()];
    let row = granted(table, server, setup).await;
    let role = format!(
        "CREATE ROLE services; GRANT {GRANTS} ON indirect.* TO services;
         GRANT services TO indirect; SET DEFAULT ROLE services FOR indirect"
    );
    server.run(&role).await;
    revoke(server, GRANTS, "indirect").await;
    row.save_and_forget().await;
}

async fn reader(table: &Table, server: &Mysql) {
    let setup = ["a user who may only read", "reader", &server.address()];
    let row = granted(table, server, setup).await;
    row.use_briefly().await;
    revoke(server, "INSERT, UPDATE, DELETE", "reader").await;
    row.inspect().await;
}

async fn relay(table: &Table, server: &Mysql) {
    let relay = Proxy::start_before(server.address(), free_port()).await;
    let setup = ["a TCP relay", "relayed", &relay.address()];
    granted(table, server, setup).await.use_everything().await;
}

async fn socket(table: &Table, server: &Mysql) {
    let url = format!("{}?socket={}", server.url_at("localhost"), server.socket());
    table.row("a Unix socket", url).run("run socket JOB").await;
}

async fn replicated(table: &Table, primary: &Mysql, replica: &Mysql) {
    let hosts = format!("{},{}", replica.address(), primary.address());
    let row = table.row("a replica before the primary", primary.url_at(&hosts));
    let name = MovingName::new(primary.address(), replica.address()).await;
    let url = primary.url_at(&name.address());
    let holder = table.row("a name that moves to a replica", url);
    tokio::join!(row.use_briefly(), holder.hold_during_move(&name));
}
