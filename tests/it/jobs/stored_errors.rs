//! Tests that the errors in a job's records and in a mark contain no secret from a URL.

use distlock::once;
use harness::server::Server;
use tokio::net::TcpListener;

use super::*;
use crate::fixture::connect;

const REDACTED: &str = "error sending request for url (http://127.0.0.1): ";

/// Sends a request to a server that closes the connection without responding.
async fn fail_to_charge() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move { drop(listener.accept().await) });

    // The path is longer than any stored error, so truncating first would lose the error's cause.
    let path = "SECRET".repeat(100);
    let url = format!("http://bob:SECRET@{address}/{path}?api_key=SECRET#SECRET");
    let client = reqwest::Client::builder().no_proxy().build()?;
    let error = client.get(url).send().await.unwrap_err();
    assert!(error.to_string().contains("api_key=SECRET"), "{error}");
    Err(error.into())
}

fn redis(server: &Server) -> redis::Connection {
    let client = redis::Client::open(server.url()).unwrap();
    client.get_connection().unwrap()
}

/// Returns the keys and values of the records that contain `text`.
fn records_with(server: &Server, text: &str) -> Vec<(String, String)> {
    let mut redis = redis(server);
    let keys: Vec<String> = redis::cmd("KEYS").arg("*").query(&mut redis).unwrap();
    let records = keys.into_iter().filter_map(|key| {
        let value = redis::cmd("GET").arg(&key).query::<String>(&mut redis);
        Some((key, value.ok()?))
    });
    records.filter(|(_, value)| value.contains(text)).collect()
}

/// Checks that no record contains a secret. Then puts one into the stored errors, as a process of
/// an earlier release would have.
fn check_and_add_secrets(server: &Server) {
    assert_eq!(records_with(server, "SECRET"), []);

    for (key, value) in records_with(server, REDACTED) {
        let leaking = value.replace("127.0.0.1)", "127.0.0.1/?api_key=SECRET)");
        let mut set = redis::cmd("SET");
        set.arg(key).arg(leaking).arg("KEEPTTL");
        set.exec(&mut redis(server)).unwrap();
    }
    assert_ne!(records_with(server, "SECRET"), []);
}

#[tokio::test]
async fn a_mark_neither_stores_nor_shows_the_secrets_in_a_url() {
    #[once(key = "order:<id>", idempotent = "24h")]
    async fn pay(id: u32) -> anyhow::Result<()> {
        fail_to_charge().await
    }

    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    let error = locks.scope(pay(1)).await.unwrap_err();
    assert!(error.to_string().contains("SECRET"), "{error}");

    let is_stored = || async { !records_with(&server, "error sending").is_empty() };
    eventually("the error to be stored", is_stored).await;
    locks.shutdown(LONG).await;
    check_and_add_secrets(&server);

    let operator = connect(&server.url()).await;
    let doubt = operator.doubt("order:1").await.unwrap().unwrap();
    assert!(
        doubt.error.as_ref().unwrap().starts_with(REDACTED),
        "{doubt:?}"
    );
}

#[tokio::test]
async fn a_job_neither_stores_nor_shows_the_secrets_in_a_url() {
    #[scheduled(key = "charge", every = "1s")]
    async fn charge() -> anyhow::Result<()> {
        fail_to_charge().await
    }

    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    locks.spawn_job(charge());

    let is_stored = || async {
        let records = records_with(&server, "error sending");
        records.iter().any(|(key, _)| key.contains("@status"))
    };
    eventually("the error to be stored", is_stored).await;
    locks.shutdown(LONG).await;
    check_and_add_secrets(&server);

    let operator = connect(&server.url()).await;
    let status = operator.job_status("charge").await.unwrap().unwrap();
    let shown = format!("{status:?}");
    assert!(
        shown.contains(REDACTED) && !shown.contains("SECRET"),
        "{shown}"
    );
}
