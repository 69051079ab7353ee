//! Tests which PostgreSQL URLs are accepted, and which errors are returned for the rejected ones.

use std::path::Path;
use std::process::Command;

use distlock::{LockError, ServerCheck};
use harness::postgres::{Database, Postgres};
use harness::process::{Child, emit};
use rstest::rstest;

use super::locks;
use crate::fixture::builder;

#[rstest]
#[case("postgres://localhost:port/", "`port` must be")]
#[case("postgres://localhost/?sslmode=always", "`sslmode` must be")]
#[case(
    "postgres://localhost/?sslrootcert=/no/such/file",
    "failed to read the file `/no/such/file` specified by `sslrootcert`"
)]
#[case("postgres://localhost/?sslcert=/etc/hostname", "must be set together")]
#[case("postgres://localhost/?colour=green", "colour")]
#[case("postgres://localhost/?currentSchema=shop", "`schema=`")]
#[case("postgre://localhost/", "`postgres://`")]
#[tokio::test]
async fn an_invalid_url_is_rejected(#[case] url: &str, #[case] expected: &str) {
    let error = builder(url).build().await.unwrap_err();
    assert!(
        matches!(error, LockError::InvalidOption { option: "url", .. }),
        "{error}"
    );
    assert!(error.to_string().contains(expected), "{error}");
}

#[tokio::test]
async fn settings_that_do_not_apply_to_the_store_are_rejected() {
    let postgres = || builder("postgres://localhost");
    for (option, builder) in [
        ("prefix", postgres().prefix("lock:")),
        ("replica_acks", postgres().replica_acks(1)),
        ("skip_check", postgres().skip_check(ServerCheck::Eviction)),
        ("schema", builder("redis://localhost").schema("orders")),
        ("schema", builder("postgres://localhost").schema("")),
    ] {
        match builder.build().await.unwrap_err() {
            LockError::InvalidOption {
                option: refused, ..
            } => assert_eq!(refused, option),
            other => panic!("{other}"),
        }
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn url_parameters_of_other_clients_are_accepted() {
    let database = Database::create().await;
    let url = database.url().replace("postgres://", "postgresql://");
    let url =
        format!("{url}?sslmode=prefer&application_name=shop&connect_timeout=5&keepalives_idle=10");
    let locks = locks(&url).await;
    let guard = locks.lock("order:42").acquire().await.unwrap();
    let named = "SELECT FROM pg_stat_activity WHERE application_name = 'shop'";
    assert_ne!(database.query(named).await, [] as [Vec<Option<String>>; 0]);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_wrong_password_or_a_missing_database_is_a_permanent_error() {
    let server = Postgres::options().password("secret").start().await;
    let url = |password: &str, name: &str| {
        format!("postgres://postgres:{password}@{}/{name}", server.address())
    };
    for (url, expected) in [
        (url("wrong", "postgres"), "password"),
        (url("secret", "shop"), "shop"),
    ] {
        let error = builder(url).build().await.unwrap_err();
        assert!(!error.is_transient(), "{error}");
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!format!("{error:?}").contains("wrong"), "{error:?}");
    }
    locks(&url("secret", "postgres")).await;
}

#[tokio::test]
async fn a_refused_connection_is_a_transient_error() {
    let error = builder("postgres://127.0.0.1:1").build().await.unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("127.0.0.1:1"),
        "{error}"
    );
}

/// A database may default to `serializable` because other applications need that isolation level.
#[tokio::test]
async fn a_stricter_default_isolation_level_works_except_behind_a_pooler() {
    let database = Database::create().await;
    let name = database.query("SELECT current_database()").await[0][0]
        .clone()
        .unwrap();
    database
        .run(&format!(
            "ALTER DATABASE {name} SET default_transaction_isolation = 'serializable'"
        ))
        .await;
    let (locks, elsewhere) = (locks(&database.url()).await, locks(&database.url()).await);
    let tasks = (0..50).map(|i| {
        let locks = if i % 2 == 0 { &locks } else { &elsewhere };
        tokio::spawn(
            locks
                .lock("order:42")
                .wait(crate::calls::FOREVER)
                .run(async { Ok::<_, LockError>(()) }),
        )
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap().unwrap();
    }
    let error = builder(database.pooled_url())
        .build()
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("read committed"), "{error}");
}

fn run_openssl(folder: &Path, arguments: &str) {
    let done = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(done.status.success(), "{done:?}");
}

#[tokio::test]
async fn certificate_verification_follows_sslmode() {
    let files = tempfile::tempdir().unwrap();
    let openssl = |arguments: &str| run_openssl(files.path(), arguments);
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2";
    openssl(&format!(
        "req -x509 {key} -subj /CN=authority -keyout ca.key -out ca.pem"
    ));
    openssl(&format!(
        "req -x509 {key} -subj /CN=stranger -keyout stranger.key -out stranger.pem"
    ));
    openssl(&format!(
        "req -x509 {key} -CA ca.pem -CAkey ca.key -addext basicConstraints=critical,CA:FALSE \
         -addext subjectAltName=DNS:localhost -subj /CN=localhost -keyout key.pem -out cert.pem"
    ));
    let read = |name: &str| std::fs::read(files.path().join(name)).unwrap();
    let server = Postgres::options().tls(&read("cert.pem"), &read("key.pem"));
    // Make `serializable` the default isolation level. distlock rejects this default when it is
    // behind a pooler, so each successful connection also proves that distlock doesn't mistake TLS
    // for a pooler.
    let server = server
        .setting("default_transaction_isolation", "serializable")
        .start()
        .await;
    let port = server.address().rsplit_once(':').unwrap().1.to_owned();
    let (known, stranger) = (
        files.path().join("ca.pem"),
        files.path().join("stranger.pem"),
    );
    for (host, parameters, is_trusted) in [
        ("127.0.0.1", "sslmode=require".to_owned(), true),
        (
            "127.0.0.1",
            format!("sslmode=verify-ca&sslrootcert={}", known.display()),
            true,
        ),
        (
            "127.0.0.1",
            format!("sslmode=verify-full&sslrootcert={}", known.display()),
            false,
        ),
        (
            "localhost",
            format!(
                "sslmode=verify-full&sslrootcert={}",
                known.display().to_string().replace('/', "%2F")
            ),
            true,
        ),
        (
            "localhost",
            format!("sslmode=verify-ca&sslrootcert={}", stranger.display()),
            false,
        ),
        (
            "localhost",
            format!(
                "hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert={}",
                known.display()
            ),
            true,
        ),
        ("localhost", "sslmode=verify-full".to_owned(), false),
    ] {
        let url = format!("postgres://postgres@{host}:{port}/?{parameters}");
        let connected = builder(&url).build().await;
        assert_eq!(connected.is_ok(), is_trusted, "{url}: {connected:?}");
        if let Err(error) = connected {
            assert!(
                !error.is_transient() && error.to_string().contains("certificate"),
                "{error}"
            );
        }
    }
    // Without `sslmode`, a certificate for another host is rejected.
    for name in ["cacert", "sslrootcert"] {
        let url = format!("{}?{name}={}", server.url(), known.display());
        let error = builder(&url).build().await.unwrap_err().to_string();
        assert!(error.contains("`sslmode=verify-ca`"), "{error}");
        locks(&url.replace("127.0.0.1", "localhost")).await;
    }
    // If the certificate file is replaced, the next connection uses the new one.
    let rotated = files.path().join("rotated.pem");
    std::fs::copy(&known, &rotated).unwrap();
    let manager = locks(&format!(
        "{}?sslmode=verify-ca&sslrootcert={}",
        server.url(),
        rotated.display()
    ))
    .await;
    std::fs::copy(&stranger, &rotated).unwrap();
    server.restart().await;
    let error = manager.lock("k").retry(5).acquire().await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
    // Once root certificates are configured, distlock must not fall back to plaintext.
    let plain = builder(Database::create().await.url()).root_certificates(read("ca.pem"));
    assert!(plain.build().await.is_err(), "the server has no TLS");
    // Root certificates can also be passed to the builder instead of in the URL.
    let url = format!("postgres://postgres@localhost:{port}/?sslmode=verify-full");
    builder(url)
        .root_certificates(read("ca.pem"))
        .build()
        .await
        .unwrap();
}

#[tokio::test]
async fn a_quoted_url_with_an_unescaped_password_still_respects_sslmode() {
    let server = Postgres::options().password("a?b/c@d").start().await;
    let url = server.url().replace("postgres:/", "PostgreSQL:/");
    locks(&format!(" '{url}?schema=shop&connection_limit=5'\r\n")).await;
    server.run("SELECT FROM shop.distlock_locks").await;
    let error = builder(format!("{url}?sslmode=require"))
        .build()
        .await
        .unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains("TLS"),
        "{error}"
    );
    let folder = server
        .query("SHOW unix_socket_directories")
        .await
        .remove(0)
        .remove(0)
        .unwrap();
    locks(&format!("{url}?host={folder}&sslmode=require")).await;
}

#[tokio::test]
async fn a_read_only_host_is_skipped_and_a_failed_connect_reports_the_error_from_each_host() {
    let first = Postgres::options()
        .setting("default_transaction_read_only", "on")
        .start()
        .await;
    let second = Postgres::options().password("secret").start().await;
    let url = second.url_at(&format!("{},{}", first.address(), second.address()));
    drop(locks(&url).await.lock("k").acquire().await.unwrap());
    let error = builder(url.replace("secret", "wrong"))
        .build()
        .await
        .unwrap_err();
    assert!(
        !error.is_transient()
            && ["read-only", "password"]
                .iter()
                .all(|part| error.to_string().contains(part)),
        "{error}"
    );
}

/// Runs as a child process: connects using its environment variables, and reports the outcome.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn from_env(_: &[&str]) {
    emit(
        "outcome",
        distlock::LockManager::builder()
            .env()
            .build()
            .await
            .map_or_else(|error| error.to_string(), |_| "success".to_owned()),
    );
}

#[tokio::test]
async fn connection_settings_are_read_from_the_environment() {
    let server = Postgres::options().password("secret").start().await;
    let url = format!(
        "postgres://postgres@{}?connect_timeout=60",
        server.address()
    );
    for (url, mode, expected) in [
        ("", "", "DISTLOCK_URL"),
        (&url, "", "success"),
        (&url, "require", "TLS"),
    ] {
        let environment = [
            ("DISTLOCK_URL", url),
            ("PGPASSWORD", "secret"),
            ("PGSSLMODE", mode),
        ];
        let outcome = Child::spawn_with("postgres: from env", &[], &environment)
            .await
            .event("outcome")
            .await;
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[rstest]
#[case("req -x509 -key key.pem -subj /CN=localhost -out cert.pem", "CA:FALSE")]
#[case(
    "x509 -new -key key.pem -subj /CN=localhost -out cert.pem",
    "X.509 version 1"
)]
#[tokio::test]
async fn the_error_explains_why_a_certificate_that_openssl_accepts_was_rejected(
    #[case] issue: &str,
    #[case] expected: &str,
) {
    let files = tempfile::tempdir().unwrap();
    let openssl = |arguments: &str| {
        Command::new("openssl")
            .args(arguments.split(' '))
            .current_dir(files.path())
            .output()
            .unwrap()
    };
    openssl("ecparam -genkey -name prime256v1 -out key.pem");
    // Since OpenSSL 3.2, creating a version 1 certificate requires `-x509v1`. Older versions don't
    // recognize that option, so fall back to the command in `issue`.
    if !expected.contains("version 1")
        || !openssl("req -x509v1 -config /dev/null -key key.pem -subj /CN=localhost -out cert.pem")
            .status
            .success()
    {
        assert!(openssl(issue).status.success());
    }
    let read = |name: &str| std::fs::read(files.path().join(name)).unwrap();
    let server = Postgres::options()
        .tls(&read("cert.pem"), &read("key.pem"))
        .start()
        .await;
    let error = builder(server.url())
        .root_certificates(read("cert.pem"))
        .build()
        .await
        .unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains(expected),
        "{error}"
    );
}
