//! Tests setups on ZooKeeper. Each setup has its own root znode.

use futures_util::future::join_all;
use harness::proxy::Proxy;
use harness::server::free_port;
use harness::zookeeper::client::{Acl, Acls, AuthId, CreateMode, Permission};
use harness::zookeeper::{Options, ZooKeeper};

use crate::table::Table;

/// The URL formats to test. `{}` stands for the server's address.
const URLS: &[&str] = &[
    "zookeeper://{}",
    "zookeeper://{}/shop/eu/locks",
    "zookeeper://{}/slash/",
    "zookeeper://{}/session?session_timeout=40",
    "zookeeper://{}?prefix=billing",
    "zookeeper://{}/bob's",
    "zookeeper://{}/app$prod",
    "zookeeper://{}/other%24prod",
];

#[tokio::test]
async fn zookeeper_setups_work() {
    let table = Table::new("zookeeper");
    let server = Options::single("").start().await;
    let crw = Permission::CREATE | Permission::READ | Permission::WRITE;
    tokio::join!(
        join_all(URLS.iter().map(|form| url_form(&table, &server, form))),
        root(&table, &server, "crw", crw),
        root(&table, &server, "cdrw", crw | Permission::DELETE),
        prefix(&table, &server),
        closed_parent(&table, &server),
        login_and_relay(&table, &server),
    );
    table.finish();
}

async fn prefix(table: &Table, server: &ZooKeeper) {
    let row = table.row("a prefix in each place", server.url());
    row.use_a_prefix_in_each_place('?').await;
}

async fn url_form(table: &Table, server: &ZooKeeper, form: &str) {
    let url = form.replace("{}", &server.addresses[0]);
    table.row(form, url).use_briefly().await;
}

/// Tests a root znode that an administrator created in advance with the given permissions.
async fn root(table: &Table, server: &ZooKeeper, letters: &str, rights: Permission) {
    create(server, &format!("/{letters}"), rights).await;
    let url = format!("{}/{letters}", server.url());
    let row = table.row(&format!("a root with the rights {letters}"), url);
    row.use_everything().await;
}

/// Tests a root znode with an unreadable parent. The manual doesn't require any permissions on
/// the parent, so users may rely on this setup.
async fn closed_parent(table: &Table, server: &ZooKeeper) {
    create(server, "/closed", Permission::CREATE).await;
    create(server, "/closed/locks", Permission::ALL).await;
    let url = format!("{}/closed/locks", server.url());
    let row = table.row("a root below a znode that it can't read", url);
    row.save_and_forget().await;
    row.mark_and_resolve().await;
}

async fn login_and_relay(table: &Table, server: &ZooKeeper) {
    let relay = Proxy::start_before(server.addresses[0].clone(), free_port()).await;
    let url = format!("zookeeper://app:secret@{}/private", relay.address());
    let row = table.row("a digest login, through a TCP relay", url);
    row.use_everything().await;
}

async fn create(server: &ZooKeeper, path: &str, rights: Permission) {
    let acl = [Acl::new(rights, AuthId::anyone())];
    let options = CreateMode::Persistent.with_acls(Acls::new(&acl));
    let client = server.client().await;
    client.create(path, b"x", &options).await.unwrap();
}
