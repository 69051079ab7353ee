//! Tests setups on a single Redis server. Each setup has its own server, because Redis starts
//! within milliseconds.

use futures_util::future::join_all;
use harness::certificates::Certificates;
use harness::dns::MovingName;
use harness::proxy::Proxy;
use harness::sentinel::followed;
use harness::server::{Options, Server, free_port};
use harness::sharding_proxy::{self, Keyless};
use redis::cmd;

use crate::table::Table;

/// The ACL rules that the manual recommends.
pub(super) const ACL: &str = "locks on >password resetkeys ~lock:* &lock:* -@all +set +get +getrange +del \
    +pexpire +pttl +eval +evalsha +time +zadd +zrem +zscore +zrange +zrangebyscore +zcard +exists \
    +publish +subscribe +wait +scan";

/// The permission setups to test. Each has a description, extra rules to append to `ACL`, and a
/// suffix to append to the URL.
const RIGHTS: &[[&str; 3]] = &[
    ["the ACL of the guide", "", ""],
    ["the ACL with INFO, in database 3", " +info +select", "/3"],
    [
        "the ACL for a prefix",
        " resetkeys resetchannels ~billing:* &billing:*",
        "?prefix=billing:",
    ],
    [
        "the ACL without optional rights",
        " resetchannels -publish -subscribe -wait -scan",
        "",
    ],
    ["all but dangerous commands", " +@all -@dangerous", ""],
];

/// The URL formats to test. `{}` stands for the server's address.
const URLS: &[&str] = &[
    "redis://{}/",
    "redis://{}/0",
    "valkey://{}",
    "redis://{}?protocol=resp3",
    "redis://{}/0?socket_timeout=5&health_check_interval=30&decode_responses=true",
    "redis://{}?client_name=shop&max_connections=10&family=0",
    "redis://mail%40shop:p%40ss%2Fw%23rd@{}",
    "redis://shop:pa$word!*(x),y;z@{}",
];

/// Returns server options that cause no warnings from `doctor` or `connect`.
pub(super) fn durable() -> Options {
    Server::options()
        .directive("appendonly", "yes")
        .directive("appendfsync", "no")
}

#[tokio::test]
#[ignore = "races a clock"]
async fn single_server_redis_setups_work() {
    let table = Table::new("redis");
    let refusing = "a sharding proxy that refuses a script without a key";
    let closing = "a sharding proxy that disconnects at a script without a key";
    tokio::join!(
        join_all(RIGHTS.iter().map(|row| rights(&table, row))),
        join_all(URLS.iter().map(|url| url_form(&table, url))),
        some_keys(&table),
        reader(&table),
        other_transports(&table),
        relay(&table),
        only_resp2(&table),
        sharded(&table, refusing, Keyless::IsUnknownCommand),
        sharded(&table, closing, Keyless::ClosesConnection),
        out_of_memory(&table),
        moving_name(&table),
    );
    table.finish();
}

async fn rights(table: &Table, [name, changes, end]: &[&str; 3]) {
    let server = durable().user(&format!("{ACL}{changes}")).start().await;
    let url = format!("redis://locks:password@{}{end}", server.address());
    table.row(name, url).use_everything().await;
}

async fn url_form(table: &Table, form: &str) {
    let options = durable()
        .user("mail@shop on >p@ss/w#rd ~* &* +@all")
        .user("shop on >pa$word!*(x),y;z ~* &* +@all");
    let server = options.start().await;
    let url = form.replace("{}", &server.address());
    table.row(form, url).use_briefly().await;
}

async fn some_keys(table: &Table) {
    let user = format!("{ACL} resetkeys ~lock:{{paid}}* ~lock:{{paid%25distlock.mark}}*");
    let server = durable().user(&user).start().await;
    let url = format!("redis://locks:password@{}", server.address());
    table
        .row("the ACL for one key", url)
        .save_and_forget()
        .await;
}

async fn reader(table: &Table) {
    let name = "a user who may only read";
    let user = "reader on >password ~lock:* -@all +@read +@scripting +time";
    let server = durable().user(user).start().await;
    table.row(name, server.url()).use_briefly().await;
    let url = format!("redis://reader:password@{}", server.address());
    table.row(name, url).inspect().await;
}

async fn other_transports(table: &Table) {
    let (files, port) = (Certificates::new(), free_port());
    let options = durable()
        .unix_socket()
        .directive("tls-port", &port.to_string())
        .directive("tls-cert-file", &files.path("cert.pem"))
        .directive("tls-key-file", &files.path("key.pem"))
        .directive("tls-ca-cert-file", &files.path("ca.pem"));
    let server = options.start().await;
    let socket = table.row("a Unix socket", server.unix_url());
    socket.use_briefly().await;
    let url = format!("rediss://localhost:{port}/1");
    let secure = table
        .row("TLS with a client certificate", url)
        .env("DISTLOCK_CACERT", &files.path("ca.pem"))
        .env("DISTLOCK_CERT", &files.path("client.pem"))
        .env("DISTLOCK_CERT_KEY", &files.path("client.key"));
    secure.use_briefly().await;
}

async fn relay(table: &Table) {
    let server = durable().password("secret").start().await;
    let proxy = Proxy::start(&server).await;
    table.row("a TCP relay", proxy.url()).use_everything().await;
}

/// Imitates a managed service that supports only RESP2 and has disabled the admin commands.
async fn only_resp2(table: &Table) {
    let removed = ["HELLO ", "CONFIG ", "CLIENT ", "SCRIPT "].into_iter();
    let options = removed.fold(durable(), |options, command| {
        options.directive("rename-command", command)
    });
    let server = options.start().await;
    let url = format!("{}?protocol=resp2", server.url());
    let row = table.row("only RESP2, without CONFIG, CLIENT and SCRIPT", url);
    row.use_everything().await;
}

async fn sharded(table: &Table, name: &str, keyless: Keyless) {
    let server = durable().start().await;
    let address = sharding_proxy::one_shard(server.address(), keyless).await;
    let row = table.row(name, format!("redis://{address}?protocol=resp2"));
    row.lock().await;
    row.save_and_forget().await;
    row.mark_and_resolve().await;
}

async fn out_of_memory(table: &Table) {
    let server = durable().start().await;
    let row = table.row("maxmemory is reached", server.url());
    row.use_briefly().await;
    let holder = row.start("run begun --idempotent 1h HOLD").await;
    let mut limit = cmd("CONFIG");
    limit.arg(&["SET", "maxmemory", "1"]);
    server.query::<()>(&limit).await.unwrap();
    row.end(holder).await;
    row.look_for("show begun --result --json", "record").await;
    row.inspect().await;
    row.run("forget paid").await;
}

async fn moving_name(table: &Table) {
    let servers = followed(1, durable()).await;
    let name = MovingName::new(servers[0].address(), servers[1].address()).await;
    let url = servers[0].url_at(&name.address());
    let row = table.row("a name that moves to a replica", url);
    row.hold_during_move(&name).await;
}
