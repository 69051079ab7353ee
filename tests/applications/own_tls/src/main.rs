//! Checks that distlock doesn't interfere with an application's TLS setup, and that it works with
//! the application's crypto provider.
//!
//! A provider can only be installed once per process, so each case runs in its own process.

use std::error::Error;
use std::process::{Command, ExitCode};

use distlock::LockManager;
use harness::certificates::Certificates;
use harness::mysql::Mysql;
use harness::postgres::Postgres;
use harness::server::{Server, free_port};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, NamedGroup};

type Outcome = Result<(), Box<dyn Error>>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let passed = match &arguments[..] {
        [case, url] => run_case(case, url)
            .inspect_err(|it| eprintln!("{it}"))
            .is_ok(),
        _ => run_all(),
    };
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Starts the servers, and prints the outcome of each case.
#[tokio::main]
async fn run_all() -> bool {
    let files = Certificates::new();
    let [ca, cert, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| files.path(name));
    // OpenSSL accepts a trusted self-signed CA certificate as a server certificate, but rustls
    // doesn't.
    files.openssl(
        "req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=localhost \
         -addext subjectAltName=DNS:localhost -keyout own.key -out own.pem",
    );
    let (_own, own_url) = redis_with_tls(&files.path("own.pem"), &files.path("own.key")).await;
    let (_redis, redis_url) = redis_with_tls(&cert, &key).await;
    let plain = Postgres::start().await;
    let postgres = Postgres::options().tls(&files.pem("cert.pem"), &files.pem("key.pem"));
    let postgres = postgres.start().await;
    let mysql = Mysql::start(&format!("--ssl-ca={ca} --ssl-cert={cert} --ssl-key={key}")).await;
    let without_tls = format!("{}?sslmode=disable", plain.url());
    let mut cases = vec![
        ("build a client", String::new()),
        ("connect, then build a client", without_tls.clone()),
        ("connect, then install a provider", without_tls),
        ("ping with the own client", own_url.clone()),
        ("ping with the own client", format!("{own_url}/#insecure")),
        ("lock with the own client", own_url),
    ];
    for url in [redis_url, postgres.url(), mysql.url()] {
        let url = format!("{url}?cacert={ca}");
        cases.push(("lock with the own provider", url.clone()));
        cases.push(("connect without a provider", url));
    }
    let run = |(case, url): &(&str, String)| {
        let output = Command::new(std::env::current_exe().unwrap())
            .args([case, url.as_str()])
            .env("SSL_CERT_FILE", files.path("own.pem"))
            .output()
            .unwrap();
        let scheme = url.split(':').next().unwrap();
        let outcome = if output.status.success() {
            "ok"
        } else {
            "FAILED"
        };
        let error = String::from_utf8_lossy(&output.stderr);
        println!("{case} ({scheme}): {outcome} {}", error.trim());
        output.status.success()
    };
    cases.iter().filter(|case| !run(case)).count() == 0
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

#[tokio::main]
async fn run_case(case: &str, url: &str) -> Outcome {
    let install = || {
        let installed = aws_lc_rs::default_provider().install_default();
        installed.map_err(|_| "another provider is installed".into())
    };
    match case {
        "build a client" => has_post_quantum_key_exchange(),
        "connect, then build a client" => {
            LockManager::connect(url).await?;
            has_post_quantum_key_exchange()
        }
        "connect, then install a provider" => {
            LockManager::connect(url).await?;
            install()
        }
        "ping with the own client" => {
            let client = redis::Client::open(url)?;
            let mut connection = client.get_multiplexed_async_connection().await?;
            Ok(redis::cmd("PING").exec_async(&mut connection).await?)
        }
        "lock with the own client" => {
            let builder = LockManager::builder().redis_client(redis::Client::open(url)?);
            lock(builder.build().await?).await
        }
        "lock with the own provider" => {
            install()?;
            lock(LockManager::connect(url).await?).await
        }
        _ => match LockManager::connect(url).await {
            Err(error) if !error.is_transient() && CryptoProvider::get_default().is_none() => {
                eprintln!("{error}");
                let names_the_fix = error.to_string().contains("install_default");
                names_the_fix
                    .then_some(())
                    .ok_or("the error has no fix".into())
            }
            other => Err(format!("not refused, or a provider is installed: {other:?}").into()),
        },
    }
}

/// Builds a TLS client with the default provider, as most crates do, and checks that the client
/// offers a post-quantum key exchange.
fn has_post_quantum_key_exchange() -> Outcome {
    let builder = ClientConfig::builder();
    let groups = &builder.crypto_provider().kx_groups;
    let found = groups
        .iter()
        .any(|it| it.name() == NamedGroup::X25519MLKEM768);
    found
        .then_some(())
        .ok_or("it doesn't offer X25519MLKEM768".into())
}

async fn lock(locks: LockManager) -> Outcome {
    locks.migrate().await?;
    Ok(locks.lock("k").acquire().await?.release().await?)
}
