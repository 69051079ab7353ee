//! Tests how a `LockError` is converted to an HTTP response.

use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::http::Request;
use axum::response::IntoResponse;
use axum::routing::post;
use distlock::http::IdempotencyLayer;
use distlock::{LockError, LockManager, once};
use tower::ServiceExt;
use tracing::Level;

use crate::events::{capture_logs, logs_containing};

type AnyError = Box<dyn std::error::Error + Send + Sync>;

#[once(key = "private-order:<id>", idempotent = "24h")]
async fn pay(id: u64, cents: u64) -> Result<u64, AnyError> {
    if cents == 0 {
        Err("no answer".into())
    } else {
        Ok(cents)
    }
}

#[once(key = "private-order:<id>", idempotent = "24h")]
async fn moved_pay(id: u64, cents: u64) -> Result<u64, AnyError> {
    Ok(cents)
}

/// Returns the status, the problem type and whether `Retry-After` is set. Also checks that the body
/// doesn't reveal the key or the owner.
async fn answer(error: impl Into<AnyError>) -> String {
    let error = error.into().downcast::<LockError>().unwrap();
    let (head, body) = (*error).into_response().into_parts();
    let body = to_bytes(body, 1_000).await.unwrap();
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap();

    assert_eq!(head.headers["content-type"], "application/problem+json");
    assert_eq!(problem["status"], head.status.as_u16());
    assert!(!problem.to_string().contains("private"), "{problem}");

    let kind = problem["type"].as_str().unwrap();
    let pause = if head.headers.contains_key("retry-after") {
        ", retry"
    } else {
        ""
    };
    format!("{} {kind}{pause}", head.status.as_u16())
}

#[tokio::test]
async fn the_response_tells_the_client_whether_to_retry() {
    let locks = LockManager::builder().store(distlock::MemoryStore::new());
    let locks = locks.owner("private-host").build().await.unwrap();
    let refusal = async |key| answer(locks.lock(key).acquire().await.unwrap_err()).await;

    let guard = locks.lock("private").acquire().await.unwrap();
    assert_eq!(
        refusal("private").await,
        "409 urn:distlock:in-progress, retry"
    );
    assert_eq!(refusal("").await, "400 urn:distlock:key-invalid");
    drop(guard);

    locks.scope(pay(1, 0)).await.unwrap_err();
    let in_doubt = locks.scope(pay(1, 0)).await.unwrap_err();
    assert_eq!(answer(in_doubt).await, "500 urn:distlock:in-doubt");

    locks.shutdown(Duration::ZERO).await;
    assert_eq!(
        refusal("private").await,
        "503 urn:distlock:unavailable, retry"
    );
}

#[tokio::test]
async fn retrying_after_the_function_was_renamed_returns_a_server_error() {
    capture_logs();
    let locks = LockManager::in_memory();

    // Order 1 ends up with a saved result, and order 2 is left in doubt.
    for (id, cents) in [(1, 500), (2, 0)] {
        assert_eq!(locks.scope(pay(id, cents)).await.is_ok(), cents > 0);

        let moved = locks.scope(moved_pay(id, cents)).await.unwrap_err();
        assert_eq!(answer(moved).await, "500 urn:distlock:misconfigured");
        let other_amount = locks.scope(pay(id, 9_000)).await.unwrap_err();
        assert_eq!(answer(other_amount).await, "422 urn:distlock:key-reused");
    }
    assert_eq!(logs_containing(Level::ERROR, "different_request").len(), 2);
}

#[tokio::test]
async fn at_most_once_does_not_rerun_a_handler_that_failed_on_a_busy_lock() {
    let locks = LockManager::in_memory();
    let _held = locks.lock("mail").acquire().await.unwrap();

    let layer = IdempotencyLayer::new(locks.clone(), "api", |_| Some("customer".to_owned()));
    let handler = move || async move { locks.lock("mail").acquire().await.map(drop) };
    let app = Router::new()
        .route("/", post(handler))
        .layer(layer.at_most_once(true));

    // The first request leaves its key in doubt, and the second request is rejected because of
    // that.
    for detail in ["may have been partly processed", "An earlier attempt"] {
        let request = Request::post("/")
            .header("Idempotency-Key", "k")
            .body(String::new());
        let response = app.clone().oneshot(request.unwrap()).await.unwrap();
        assert_eq!(response.status(), 500);

        let body = to_bytes(response.into_body(), 1_000).await.unwrap();
        assert!(String::from_utf8_lossy(&body).contains(detail), "{body:?}");
    }
}
