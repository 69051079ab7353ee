//! Tests gRPC and GraphQL, which report a failure with the status 200.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::{Body, to_bytes};
use axum::http::{Request, response};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use distlock::LockManager;
use distlock::http::IdempotencyLayer;
use rstest::rstest;
use tower::ServiceExt;
use tracing::Level;

use crate::events::{capture_logs, logs_containing};
use crate::fixture::LONG;

const GRPC: &str = "application/grpc";
const JSON: &str = "application/json";

/// A service whose handler fails on its first run, and then responds with `paid`.
struct Shop {
    router: Router,
    runs: Arc<AtomicUsize>,
}

impl Shop {
    fn new(layer: IdempotencyLayer, failure: fn() -> Response) -> Shop {
        let runs = Arc::new(AtomicUsize::new(0));
        let counter = runs.clone();
        let pay = async move || match counter.fetch_add(1, Ordering::Relaxed) {
            0 => failure(),
            _ => "paid".into_response(),
        };

        let router = Router::new().route("/", post(pay)).route_layer(layer);
        Shop { router, runs }
    }

    /// Returns the status and the body of the response.
    async fn send(&self, content_type: &str, key: Option<&str>) -> (u16, String) {
        let mut request = Request::post("/").header("content-type", content_type);
        if let Some(key) = key {
            request = request.header("idempotency-key", key);
        }

        let request = request.body(Body::empty()).unwrap();
        let response = self.router.clone().oneshot(request).await.unwrap();
        let (head, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        (head.status.as_u16(), String::from_utf8_lossy(&body).into())
    }

    fn runs(&self) -> usize {
        self.runs.load(Ordering::Relaxed)
    }
}

fn layer(name: &str) -> IdempotencyLayer {
    IdempotencyLayer::new(LockManager::in_memory(), name, |_| Some("42".to_owned()))
        .at_most_once(false)
        .wait(LONG)
}

/// Returns the response with which a gRPC server reports `UNAVAILABLE`.
fn unavailable() -> Response {
    [("content-type", GRPC), ("grpc-status", "14")].into_response()
}

#[track_caller]
fn assert_is_misconfigured((status, body): (u16, String)) {
    assert!(
        status == 500 && body.contains("urn:distlock:misconfigured"),
        "{status} {body}"
    );
}

#[rstest]
#[case("application/grpc")]
#[case("application/grpc+proto")]
#[case("application/grpc; charset=utf-8")]
#[case("application/grpc-web")]
#[case("application/grpc-web-text+proto")]
#[case("Application/GRPC+JSON")]
#[tokio::test]
async fn a_grpc_request_with_a_key_is_rejected_before_its_handler_runs(#[case] content_type: &str) {
    for at_most_once in [false, true] {
        let shop = Shop::new(layer("api").at_most_once(at_most_once), unavailable);

        assert_is_misconfigured(shop.send(content_type, Some("k")).await);
        assert_eq!(shop.runs(), 0);
    }
}

#[tokio::test]
async fn a_grpc_request_is_not_asked_for_a_key_that_would_be_rejected() {
    let shop = Shop::new(layer("api").required(true), unavailable);

    assert_is_misconfigured(shop.send(GRPC, None).await);
    assert_eq!(shop.runs(), 0);
}

#[tokio::test]
async fn one_layer_passes_grpc_without_a_key_and_protects_rest() {
    let shop = Shop::new(layer("api"), unavailable);
    assert_eq!(shop.send(GRPC, None).await, (200, String::new()));
    assert_eq!(shop.send(GRPC, None).await, (200, "paid".to_owned()));
    assert_eq!(shop.runs(), 2);

    for _ in 0..2 {
        assert_eq!(shop.send(JSON, Some("k")).await, (200, "paid".to_owned()));
    }
    assert_eq!(shop.runs(), 3);
}

#[tokio::test]
async fn rejected_grpc_requests_are_logged_once() {
    capture_logs();
    let shop = Shop::new(layer("grpc-gateway"), unavailable);
    for key in ["a", "b"] {
        shop.send(GRPC, Some(key)).await;
    }

    let logs = logs_containing(Level::ERROR, "grpc-gateway");
    assert!(
        matches!(&logs[..], [only] if only.contains("doesn't support gRPC")),
        "{logs:?}"
    );
}

#[derive(Clone)]
struct HasErrors;

fn graphql_error() -> Response {
    (Extension(HasErrors), r#"{"errors":[]}"#).into_response()
}

fn is_success(response: &response::Parts) -> bool {
    response.status.is_success() && response.extensions.get::<HasErrors>().is_none()
}

#[tokio::test]
async fn save_if_keeps_a_graphql_error_from_being_replayed() {
    let shop = Shop::new(layer("api").save_if(is_success), graphql_error);

    for expected in [r#"{"errors":[]}"#, "paid", "paid"] {
        assert_eq!(shop.send(JSON, Some("k")).await, (200, expected.to_owned()));
    }
    assert_eq!(shop.runs(), 2);
}

#[tokio::test]
async fn an_unsaved_graphql_error_leaves_an_at_most_once_key_in_doubt() {
    let layer = layer("api").save_if(is_success).at_most_once(true);
    let shop = Shop::new(layer, graphql_error);
    shop.send(JSON, Some("k")).await;

    let (_, retry) = shop.send(JSON, Some("k")).await;
    assert!(retry.contains("urn:distlock:in-doubt"), "{retry}");
    assert_eq!(shop.runs(), 1);
}
