//! Sends HTTP requests with an `Idempotency-Key` header through the tower layer. Each response body
//! is a receipt, which is checked in the same way as the results of the idempotent calls in
//! `paying.rs`.

use std::fmt::Write;

use bytes::Bytes;
use distlock::__private::lock_token;
use distlock::http::IdempotencyLayer;
use distlock::{Lease, LockError};
use harness::holders::Kind;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use sha2::{Digest, Sha256};
use tower::{Layer, ServiceExt, service_fn};

use super::bodies::{Work, Worker};
use super::paying::KEEP;
use super::wait;

const SCOPE: &str = "customer";

/// Sends the HTTP request for an order, and logs the receipt to the journal. For odd-numbered
/// orders, a concurrent duplicate request fails with 409 instead of waiting.
pub(super) async fn post(worker: &Worker, order: u32, work: Work) -> Result<(), LockError> {
    let layer = IdempotencyLayer::new(worker.locks.clone(), "order", |_| Some(SCOPE.to_owned()))
        .at_most_once(false)
        .keep(KEEP);
    let layer = if order.is_multiple_of(2) {
        layer.wait(wait())
    } else {
        layer
    };
    let handler = worker.clone();
    let service = layer.layer(service_fn(move |request| {
        handle(handler.clone(), order, work, request)
    }));
    let request = Request::post("/orders")
        .header("idempotency-key", order)
        .body(Full::default());
    let (head, body) = service
        .oneshot(request.expect("a valid request"))
        .await?
        .into_parts();
    let Ok(body) = body.collect().await;
    let text = String::from_utf8_lossy(&body.to_bytes()).into_owned();
    if head.status.is_success() {
        worker
            .journal
            .note(&worker.name, &format!("got {} {text}", lock_key(order)));
        if head.headers.contains_key("idempotent-replayed") {
            worker.journal.note(&worker.name, "replayed");
        }
    } else if !["in-progress", "outcome-unknown", "unavailable"]
        .iter()
        .any(|problem| text.contains(problem))
    {
        worker.complain(&format!("seen a response that no fault explains: {text}"));
    }
    Ok(())
}

/// Handles an HTTP request, and returns the current lock token as the response body.
async fn handle(
    worker: Worker,
    order: u32,
    work: Work,
    request: Request<Full<Bytes>>,
) -> Result<Response<Full<Bytes>>, LockError> {
    let lease: &Lease = request
        .extensions()
        .get()
        .expect("the layer passes the lease");
    worker
        .work(
            Kind::Exclusive,
            &[&lock_key(order)],
            lease,
            Work {
                writes: false,
                ..work
            },
        )
        .await?;
    Ok(Response::new(lock_token(lease).to_owned().into()))
}

/// Returns the lock key that the idempotency layer uses for an order, as specified in `FORMATS.md`.
pub(crate) fn lock_key(order: u32) -> String {
    let mut key = "order:".to_owned();
    for byte in Sha256::digest(format!("{SCOPE}\n{order}")) {
        // Writing to a string can't fail.
        let _ = write!(key, "{byte:02x}");
    }
    key
}
