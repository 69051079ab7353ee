//! Tests etcd setups. The tests start three servers: a default one, one with authentication
//! enabled, and one that runs out of space.

use futures_util::future::join_all;
use harness::etcd::{Etcd, Options};
use harness::eventually::eventually;
use harness::proxy::Proxy;
use harness::server::free_port;
use tokio::process::Command;

use crate::table::Table;

/// The URL formats to test. `{}` stands for the server's address.
const URLS: &[&str] = &[
    "etcd://{}/",
    "etcd://http://{}?prefix=http:",
    "etcd://{}?prefix=/locks/",
    "etcd://{}?prefix=/Acme%20Corp/",
    "etcd://{}?prefix=/bob%27s/",
    "etcd://{}?prefix=/app$prod/",
];

/// The `etcdctl` commands that create the users. The `narrow` role can only write one lock key and
/// its saved result. The `app` role has the permissions that the manual recommends.
const LOGINS: &[&str] = &[
    "user add root:root",
    "user add app:secret",
    "role add app",
    "role grant-permission app --prefix readwrite lock:",
    "user grant-role app app",
    "user add narrow:secret",
    "role add narrow",
    "role grant-permission narrow --prefix read narrow:",
    "role grant-permission narrow --prefix readwrite narrow:paid",
    "role grant-permission narrow --prefix readwrite narrow:%results/paid",
    "role grant-permission narrow --prefix readwrite narrow:%leases/",
    "user grant-role narrow narrow",
    "user add reader:secret",
    "role add reader",
    "role grant-permission reader --prefix read lock:",
    "user grant-role reader reader",
    "auth enable",
];

#[tokio::test]
async fn etcd_setups_work() {
    let table = Table::new("etcd");
    let server = Options::single("").start().await;
    tokio::join!(
        join_all(URLS.iter().map(|form| url_form(&table, &server, form))),
        relay(&table, &server),
        member_down(&table, &server),
        roles(&table),
        full(&table),
    );
    table.finish();
}

async fn url_form(table: &Table, server: &Etcd, form: &str) {
    let url = form.replace("{}", &server.addresses[0]);
    table.row(form, url).use_briefly().await;
}

async fn relay(table: &Table, server: &Etcd) {
    let relay = Proxy::start_before(server.addresses[0].clone(), free_port()).await;
    let url = format!("etcd://{}?prefix=relayed:", relay.address());
    table.row("a TCP relay", url).use_everything().await;
}

async fn member_down(table: &Table, server: &Etcd) {
    let down = Proxy::start_before(server.addresses[0].clone(), free_port()).await;
    down.refuse().await;
    let hosts = format!("{},{}", down.address(), server.addresses[0]);
    let url = format!("etcd://{hosts}?prefix=down:");
    table.row("a member is down", url).use_briefly().await;
}

async fn roles(table: &Table) {
    // Lower the bcrypt cost, because by default each login takes 100 ms of CPU time.
    let server = Options::single("--bcrypt-cost 4").start().await;
    for line in LOGINS {
        assert!(succeeds(server.etcdctl(line)).await, "{line}");
    }
    let url = |user: &str| format!("etcd://{user}:secret@{}", server.addresses[0]);
    let row = table.row("the role of the guide", url("app"));
    row.use_everything().await;
    let row = table.row("a role for one key", url("narrow") + "?prefix=narrow:");
    row.use_briefly().await;
    // Skip `status`, because it could report the job that `app` scheduled above as overdue.
    let row = table.row("a role that may only read", url("reader"));
    row.run("list").await;
    row.look_for("show paid --result --json", "record").await;
}

async fn full(table: &Table) {
    let options = Options::single("--quota-backend-bytes 300000");
    let server = options.start().await;
    let row = table.row("the quota is used up", server.url());
    row.use_briefly().await;
    let put = format!("put filler {}", "x".repeat(100_000));
    eventually("a refused write", async || {
        !succeeds(server.etcdctl(&put)).await
    })
    .await;
    eventually("the alarm", async || {
        !succeeds(server.etcdctl("put filler x")).await
    })
    .await;
    row.inspect().await;
    row.run("forget paid").await;
}

async fn succeeds(command: std::process::Command) -> bool {
    let output = Command::from(command).output().await;
    output.unwrap().status.success()
}
