//! Checks that a user can connect to a Redis server with a self-signed certificate by following the
//! advice in distlock's error message.

use std::time::Duration;

use distlock::{LockError, LockManager, LockManagerBuilder, Severity};
use harness::certificates::Certificates;
use harness::eventually::SOON;
use harness::server::{Server, free_port};
use redis::{Client, TlsCertificates};

#[tokio::main]
async fn main() {
    let files = Certificates::new();
    // Create an X.509 v1 certificate, which rustls can't verify. OpenSSL 3.0 writes that version if
    // the certificate has no extensions.
    files.openssl("req -new -key stranger.key -subj /CN=old -out old.csr");
    files.openssl("x509 -req -in old.csr -signkey stranger.key -days 2 -out old.pem");
    let (_unknown, url) = redis_with_tls(&files.path("cert.pem"), &files.path("key.pem")).await;

    // This must be the first connection, so that it is made before distlock has detected what the
    // `redis` crate supports.
    refused(LockManager::builder().url(&url), "`cacert`").await;
    refused(with_client(&url), "UnknownIssuer").await;
    let trusting = format!("{url}?cacert={}", files.path("ca.pem"));
    take_turns(|| LockManager::builder().url(&trusting)).await;
    let verified = LockManager::builder().url(&trusting);
    assert_eq!(tls_finding(verified).await, Severity::Ok);

    for certificate in ["stranger.pem", "old.pem"] {
        let key = files.path("stranger.key");
        let (_server, url) = redis_with_tls(&files.path(certificate), &key).await;
        let insecure = || with_client(&format!("{url}/#insecure"));
        take_turns(insecure).await;
        assert_eq!(tls_finding(insecure()).await, Severity::Warning);
    }

    // distlock can't read the custom certificates from a `redis` client, so it must fail here
    // rather than connect with different certificates.
    let certificates = TlsCertificates {
        client_tls: None,
        root_cert: Some(files.pem("ca.pem")),
    };
    let client = Client::build_with_tls(url, certificates).unwrap();
    let builder = LockManager::builder().redis_client(client);
    refused(builder, "tokio-rustls-comp").await;
}

async fn redis_with_tls(certificate: &str, key: &str) -> (Server, String) {
    let port = free_port().to_string();
    let options = Server::options()
        .directive("tls-port", &port)
        .directive("tls-cert-file", certificate)
        .directive("tls-key-file", key)
        .directive("tls-auth-clients", "no");
    (options.start().await, format!("rediss://localhost:{port}"))
}

fn with_client(url: &str) -> LockManagerBuilder {
    LockManager::builder().redis_client(Client::open(url).unwrap())
}

/// Sets timeouts that are long enough for a slow machine.
fn patient(builder: LockManagerBuilder) -> LockManagerBuilder {
    builder.connect_timeout(SOON).command_timeout(SOON)
}

async fn refused(builder: LockManagerBuilder, advice: &str) {
    let error = patient(builder).build().await.unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains(advice),
        "{error}"
    );
}

async fn tls_finding(builder: LockManagerBuilder) -> Severity {
    let locks = patient(builder).build().await.unwrap();
    let findings = locks.diagnose().await;
    let tls = findings.iter().find(|finding| finding.check == "tls");
    tls.unwrap().severity
}

async fn take_turns(builder: impl Fn() -> LockManagerBuilder) {
    let holder = patient(builder()).build().await.unwrap();
    let other = patient(builder()).build().await.unwrap();

    let guard = holder.lock("k").acquire().await.unwrap();
    let refusal = other.lock("k").acquire().await;
    assert!(
        matches!(refusal, Err(LockError::Busy { .. })),
        "{refusal:?}"
    );

    let waiting = other.lock("k").wait(Duration::from_secs(60)).acquire();
    let (next, released) = tokio::join!(waiting, guard.release());
    released.unwrap();
    next.unwrap().release().await.unwrap();
}
