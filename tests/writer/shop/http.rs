//! The responses that `IdempotencyLayer` saves.

use std::convert::Infallible;
use std::future::ready;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response};
use distlock::LockManager;
use distlock::http::IdempotencyLayer;
use futures_util::stream;
use tower::{Layer, ServiceExt, service_fn};

use super::{MINUTE, signed};

pub(super) async fn write(locks: &LockManager, key: &'static str) {
    assert_eq!(post(locks, key, 1200).await.status(), 201);
    // A stream is saved in the background, and a retry waits for that.
    assert_eq!(post(locks, key, 1200).await.status(), 201);
}

/// Sends a payment with the idempotency key `key`. For the key `stream`, the response is a stream.
pub(super) async fn post(locks: &LockManager, key: &'static str, cents: u32) -> Response<Bytes> {
    let handler = service_fn(move |_| {
        let body = match key {
            "stream" => Body::from_stream(stream::iter([Ok::<_, Infallible>(signed(key))])),
            _ => Body::from(signed(key)),
        };
        let created = Response::builder().status(201);
        let response = created.header("location", "/payments/7").body(body);
        ready(Ok::<_, Infallible>(response.unwrap()))
    });
    let layer = IdempotencyLayer::new(locks.clone(), "api", |_| Some("42".to_owned()));
    #[cfg(not(before = "marks"))]
    let layer = layer.at_most_once(false);
    let service = layer.wait(MINUTE).layer(handler);

    let request = Request::post("/payments?v=2")
        .header("idempotency-key", key)
        .header("content-type", "application/json")
        .body(Body::from(format!(r#"{{"cents":{cents}}}"#)));
    let response = service.oneshot(request.unwrap()).await.unwrap();

    let (head, body) = response.into_parts();
    Response::from_parts(head, to_bytes(Body::new(body), usize::MAX).await.unwrap())
}
