//! Tests the choice of whether a handler may run again. The programs that don't make that choice
//! are in `tests/ui/fail/layer_*.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::routing::post;
use distlock::LockManager;
use distlock::http::{Idempotency, IdempotencyLayer, NeedsAtMostOnceTrueOrFalse};
use rstest::rstest;
use tower::{Layer, ServiceExt};

use crate::fixture::LONG;

/// What a handler does after it has charged the card.
#[derive(Clone, Copy)]
enum Failure {
    Status(StatusCode),
    Panic,
}

fn unchosen() -> IdempotencyLayer<NeedsAtMostOnceTrueOrFalse> {
    IdempotencyLayer::new(LockManager::in_memory(), "api", |_| Some("42".to_owned())).wait(LONG)
}

/// Sends a request that fails after its charge, and retries it. Returns the number of charges, and
/// the body of the response to the retry.
async fn fail_and_retry(layer: IdempotencyLayer, failure: Failure) -> (usize, String) {
    let charges = Arc::new(AtomicUsize::new(0));
    let provider = charges.clone();
    let pay = async move || match (provider.fetch_add(1, Ordering::Relaxed), failure) {
        (0, Failure::Status(status)) => Err(status),
        (0, Failure::Panic) => panic!("the handler fails after its charge"),
        _ => Ok("paid"),
    };
    let service: Idempotency<Router> = layer.layer(Router::new().route("/", post(pay)));

    // Each request has its own task, as in a server, so that a panic ends only that request.
    let send = || {
        let request = Request::post("/").header("idempotency-key", "k");
        let request = request.body(Body::empty()).unwrap();
        tokio::spawn(service.clone().oneshot(request))
    };
    let first = send().await;
    match failure {
        Failure::Status(status) => assert_eq!(first.unwrap().unwrap().status(), status),
        Failure::Panic => assert!(first.unwrap_err().is_panic()),
    }

    let retry = send().await.unwrap().unwrap();
    let body = to_bytes(retry.into_body(), usize::MAX).await.unwrap();
    let body = String::from_utf8_lossy(&body).into_owned();
    (charges.load(Ordering::Relaxed), body)
}

#[rstest]
#[case::status_500(Failure::Status(StatusCode::INTERNAL_SERVER_ERROR))]
#[case::status_504(Failure::Status(StatusCode::GATEWAY_TIMEOUT))]
#[case::panic(Failure::Panic)]
#[tokio::test]
async fn a_retry_charges_again_only_if_at_most_once_is_false(#[case] failure: Failure) {
    let repeated = fail_and_retry(unchosen().at_most_once(false), failure).await;
    assert_eq!(repeated, (2, "paid".to_owned()));

    let (charges, retry) = fail_and_retry(unchosen().at_most_once(true), failure).await;
    assert_eq!(charges, 1);
    assert!(retry.contains("urn:distlock:in-doubt"), "{retry}");
}

#[rstest]
#[case::keep_doubt(unchosen().keep_doubt(LONG), 1)]
#[case::definite(unchosen().definite(|_| false), 1)]
#[case::before_a_setter(unchosen().at_most_once(true).required(true), 1)]
#[case::after_a_setter(unchosen().required(true).at_most_once(true), 1)]
#[case::before_check(unchosen().at_most_once(true).check().unwrap(), 1)]
#[case::after_check(unchosen().check().unwrap().at_most_once(true), 1)]
#[case::enabled_later(unchosen().at_most_once(false).keep_doubt(LONG), 1)]
#[case::disabled_later(unchosen().keep_doubt(LONG).at_most_once(false), 2)]
#[tokio::test]
async fn the_last_choice_applies_wherever_it_is_made(
    #[case] layer: IdempotencyLayer,
    #[case] charges: usize,
) {
    let failure = Failure::Status(StatusCode::BAD_GATEWAY);
    assert_eq!(fail_and_retry(layer, failure).await.0, charges);
}
