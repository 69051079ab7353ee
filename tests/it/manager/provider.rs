//! Tests when distlock installs a process-wide crypto provider. Builds without the `ring` crate are
//! tested in `tests/applications/own_tls`.

use harness::certificates::Certificates;
use harness::mysql::Mysql;
use harness::postgres::Postgres;
use harness::process::{Child, emit};
use harness::server::Server;
use rustls::crypto::CryptoProvider;

use crate::calls::lock_and_release;
use crate::fixture::connect;

/// Runs as a child process: uses a lock, then reports whether a crypto provider is installed.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn lock_and_report(arguments: &[&str]) {
    lock_and_release(&connect(arguments[0]).await, "k").await;
    emit("installed", CryptoProvider::get_default().is_some());
}

#[tokio::test]
async fn only_a_tls_connection_installs_a_crypto_provider() {
    let files = Certificates::new();
    let with_tls = Postgres::options().tls(&files.pem("cert.pem"), &files.pem("key.pem"));
    let (redis, mysql, plain, secure) = tokio::join!(
        Server::start(),
        Mysql::start(""),
        Postgres::start(),
        with_tls.start()
    );
    for (url, installs) in [
        (redis.url(), false),
        // The MySQL and PostgreSQL clients prefer TLS by default, but these two servers don't
        // support it.
        (mysql.url(), false),
        (plain.url(), false),
        (format!("{}?sslmode=disable", plain.url()), false),
        (secure.url(), true),
    ] {
        let child = Child::spawn("provider: lock and report", &[&url]).await;
        assert_eq!(
            child.event("installed").await,
            installs.to_string(),
            "{url}"
        );
    }
}
