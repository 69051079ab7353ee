//! Tests the two forms in which the hash of a request can be stored.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use distlock::http::{IdempotencyLayer, SavedResponse};
use distlock::{IdempotentRequest, LockError, LockManager};
use harness::eventually::eventually;
use harness::server::Server;
use tower::{Layer, ServiceExt, service_fn};

use crate::fixture::{LONG, connect};

const IDEMPOTENCY_KEY: &str = "c0ffee-8e03978e";
const PIN: &str = "4711";

// These hashes were computed with `sha256sum`, as `FORMATS.md` describes.
const LOCK_KEY: &str = "api:01a992fbff8d5126e9f40f27fce2667b431da99425d8969a2b06a91f2d3743d2";
const PLAIN: &str = "a4f0e4bd037b5a22621cd14e16dfc7b6bd02952c918b2f2cabc9a11103116ee3";
const KEYED: &str = "b89f8175b2b786ba60c31cad5023bd357628899c86ba6dbe1c4b508ecb74e2b8";

/// Sends `pin` as customer 42, and returns the response's status and body.
async fn send(locks: &LockManager, pin: &'static str) -> (u16, String) {
    let layer = IdempotencyLayer::new(locks.clone(), "api", |_| Some("42".to_owned()));
    let handler = service_fn(async |_| Ok::<_, Infallible>(Response::new(Body::from("ran"))));
    let request = Request::post("/pin")
        .header("idempotency-key", IDEMPOTENCY_KEY)
        .header("content-type", "text/plain")
        .body(Body::from(pin));

    let service = layer.at_most_once(true).wait(LONG);
    let response = service.layer(handler).oneshot(request.unwrap()).await;
    let (head, body) = response.unwrap().into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    (head.status.as_u16(), String::from_utf8_lossy(&body).into())
}

/// Returns the call that a layer makes if it writes `fingerprint`.
fn call(locks: &LockManager, fingerprint: &str) -> IdempotentRequest {
    let request = locks.lock(LOCK_KEY).idempotent(Duration::from_secs(3_600));
    request.name("distlock http").fingerprint(fingerprint)
}

async fn respond() -> Result<SavedResponse, LockError> {
    Ok(SavedResponse::of(&mut Response::new(Body::from("saved"))).await)
}

#[tokio::test]
async fn a_response_with_either_form_is_replayed_only_for_the_same_request() {
    for fingerprint in [PLAIN, KEYED] {
        let locks = LockManager::in_memory();
        call(&locks, fingerprint).run(respond()).await.unwrap();

        assert_eq!(send(&locks, PIN).await, (200, "saved".to_owned()));
        assert_eq!(send(&locks, "4712").await.0, 422);
    }
}

#[tokio::test]
async fn a_mark_with_either_form_is_recognized_only_for_the_same_request() {
    for fingerprint in [PLAIN, KEYED] {
        let locks = LockManager::in_memory();
        let fail = async { Err::<(), _>(anyhow::anyhow!("timed out")) };
        let attempt = call(&locks, fingerprint).at_most_once().run(fail);
        attempt.await.unwrap_err();
        let is_in_doubt = || async { locks.doubt(LOCK_KEY).await.unwrap().is_some() };
        eventually("the key to be in doubt", is_in_doubt).await;

        let (status, body) = send(&locks, PIN).await;
        assert!(status == 500 && body.contains("in-doubt"), "{body}");
        assert_eq!(send(&locks, "4712").await.0, 422);
    }
}

/// Anyone who can read the store could compute the plain form from a guess of the PIN.
#[tokio::test]
async fn the_layer_writes_the_keyed_form() {
    let locks = LockManager::in_memory();
    assert_eq!(send(&locks, PIN).await, (200, "ran".to_owned()));

    let plain = call(&locks, PLAIN).run(respond()).await;
    assert!(matches!(plain, Err(LockError::DifferentRequest { .. })));
    assert!(call(&locks, KEYED).run(respond()).await.is_ok());
}

/// The keyed form protects a request only from someone who doesn't know its idempotency key.
#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn the_idempotency_key_is_never_sent_to_the_store() {
    let server = Server::start().await;
    let monitor = server.monitor().await;
    let locks = connect(&server.url()).await;
    for _ in 0..2 {
        assert_eq!(send(&locks, PIN).await.0, 200);
    }
    locks.shutdown(LONG).await;

    assert_ne!(monitor.count(&[LOCK_KEY]).await, 0);
    assert_eq!(monitor.count(&[IDEMPOTENCY_KEY]).await, 0);
}
