//! Tests unusual prefixes and keys. The tests use Redis, because it stores prefixes and keys
//! without escaping them.

use futures_util::future::join_all;
use harness::server::Server;
use redis::cmd;

use super::redis::durable;
use crate::table::Table;

/// The prefixes to test, each paired with its percent-encoded form for use in a URL.
const PREFIXES: &[[&str; 2]] = &[
    ["shop:", "shop%3A"],
    ["shop.eu-west_1/", "shop.eu-west_1%2F"],
    ["Acme Corp:", "Acme%20Corp:"],
    ["bob's:", "bob%27s:"],
    ["l’atelier:", "l%E2%80%99atelier:"],
    ["R&D:", "R%26D:"],
    ["läden:", "l%C3%A4den:"],
    ["本\u{3000}店:", "%E6%9C%AC%E3%80%80%E5%BA%97:"],
    ["app$prod:", "app%24prod:"],
    // This prefix contains a literal `%20`. It must not be decoded to `Acme Corp:` when it comes
    // from an environment variable or a flag, because only URLs are percent-decoded.
    ["Acme%20Corp:", "Acme%2520Corp:"],
];

const KEYS: &[&str] = &[
    "order:42",
    "Order 42",
    "bob's order",
    "/var/backups/db.sql",
    "mail:anna+shop@example.com",
    "https://example.com/a?b=c&d=%20#e",
    "{tenant}:42",
    "price$usd",
    "注文\u{3000}42",
];

#[tokio::test]
async fn prefixes_and_keys_are_stored_under_the_expected_names() {
    let table = Table::new("names");
    tokio::join!(
        join_all(PREFIXES.iter().map(|it| prefix(&table, it))),
        join_all(KEYS.iter().map(|it| key(&table, it))),
    );
    table.finish();
}

/// Checks that a prefix produces the expected Redis keys, whether it is set in an
/// environment variable, a flag or the URL.
async fn prefix(table: &Table, [prefix, encoded]: &[&str; 2]) {
    let pay = "run paid --idempotent 1h JOB";
    let server = durable().start().await;
    let row = table.row(
        &format!("the prefix {prefix} in the variable"),
        server.url(),
    );
    let row = row.env("DISTLOCK_STORE_PREFIX", prefix);
    row.run(pay).await;
    row.observe("the results", &results(&server).await);

    let server = durable().start().await;
    let row = table.row(&format!("the prefix {prefix} with records"), server.url());
    let flag = format!("--store-prefix {}", shlex::try_quote(prefix).unwrap());
    for spelling in [format!("--url $URL?prefix={encoded}"), flag] {
        row.run(&format!("{spelling} {pay}")).await;
    }
    row.observe("the results", &results(&server).await);
}

async fn key(table: &Table, key: &str) {
    let server = durable().start().await;
    let row = table.row(&format!("the key {key}"), server.url());
    let key = shlex::try_quote(key).unwrap();
    row.run(&format!("run {key} --idempotent 1h JOB")).await;
    row.observe("the results", &results(&server).await);
    row.run(&format!("forget {key}")).await;
}

async fn results(server: &Server) -> Vec<String> {
    let keys = server.query(cmd("KEYS").arg("*:result")).await;
    let mut keys: Vec<String> = keys.unwrap();
    keys.sort();
    keys
}
