//! Tests how settings from a URL, a config file and the builder are combined.

use std::time::Duration;

use distlock::{Config, LockManager};
use serde_json::json;

use crate::fixture::{LONG, connect};

#[tokio::test]
async fn builder_methods_override_the_config_file() {
    let config: Config = serde_json::from_value(
        json!({ "url": "memory://", "ttl": "1m 30s", "owner": "file", "retry": null }),
    )
    .unwrap();
    let locks = LockManager::builder()
        .owner("method")
        .config(config)
        .build()
        .await
        .unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    assert_eq!(guard.ttl(), Duration::from_secs(90));
    assert_eq!(locks.status("k").await.unwrap().holders[0].owner, "method");
}

#[test]
fn config_file_errors_explain_the_mistake() {
    for (config, cause) in [
        (json!({ "ttl": 30 }), "is missing a unit"),
        (json!({ "wait": "10M" }), "`m` for minutes"),
        (json!({ "tll": "1s" }), "`tll`"),
        (json!("redis://:secret@host"), "must be a table"),
    ] {
        let error = serde_json::from_value::<Config>(config)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(cause) && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn an_empty_prefix_is_rejected() {
    let error = LockManager::connect_lazy("redis://127.0.0.1:1?prefix=")
        .unwrap_err()
        .to_string();
    assert!(error.contains("`prefix` parameter is empty"), "{error}");
}

#[cfg(feature = "postgres")]
#[test]
fn a_private_key_passed_as_a_path_is_not_leaked_in_the_error() {
    let key = "MC4CAQAwBQYDK2Vw".repeat(4);
    let builder = LockManager::builder()
        .url("postgres://127.0.0.1:1")
        .client_certificate_files(&key, &key);
    let error = builder.build_lazy().unwrap_err().to_string();
    assert!(
        error.contains("failed to read the file") && !error.contains(&key),
        "{error}"
    );
}

#[tokio::test]
async fn the_default_wait_applies_only_to_calls_without_retry() {
    let locks = LockManager::builder()
        .url("memory://")
        .wait(LONG)
        .build()
        .await
        .unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    assert!(
        locks
            .lock("k")
            .retry(0)
            .acquire()
            .await
            .unwrap_err()
            .is_busy()
    );
    let (waited, released) = tokio::join!(biased; locks.lock("k").acquire(), guard.release());
    released.and(waited.map(drop)).unwrap();
}

/// Asserts that lock managers exclude each other only if they have the same prefix.
pub(crate) async fn prefixes_are_apart(url: &str) {
    let with = async |prefix| {
        connect(&format!(
            "{url}{}prefix={prefix}",
            if url.contains('?') { '&' } else { '?' }
        ))
        .await
    };
    let (one, same, other) = (
        with("shop:").await,
        with("shop%3A").await,
        with("billing:").await,
    );
    let _held = one.lock("prefixed").wait(LONG).acquire().await.unwrap();
    assert!(same.lock("prefixed").acquire().await.unwrap_err().is_busy());
    assert_eq!(same.list("").into_vec().await.unwrap()[0].key, "prefixed");
    assert_eq!(other.list("").into_vec().await.unwrap(), []);
    drop(other.lock("prefixed").acquire().await.unwrap());
}
