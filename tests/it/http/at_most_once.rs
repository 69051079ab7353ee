//! Tests that with `at_most_once`, the handler doesn't run again if the outcome of an earlier
//! attempt is unknown.

use std::convert::Infallible;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use distlock::LockManager;
use distlock::http::IdempotencyLayer;
use harness::eventually::eventually;
use tower::{Layer, ServiceExt, service_fn};

use super::Process;

#[tokio::test]
async fn a_retry_reruns_the_handler_only_if_the_status_code_proves_that_no_work_was_done() {
    let process = Process::start("http: serve", "memory://").await;
    for (status, runs) in [(422, "2"), (429, "2"), (402, "1"), (408, "1"), (502, "1")] {
        let (line, key) = (
            format!("POST /once?status={status}"),
            format!("key-{status}"),
        );
        assert_eq!(process.send(&line, &key, &key).await.status, status);
        let retry = process.send(&line, &key, &key).await;
        match status {
            408 | 502 => retry.assert_is(500, "in-doubt"),
            _ => assert_eq!(retry.status, status),
        }
        assert_eq!(
            process.get(&format!("/runs/{key}")).await,
            runs,
            "after {status}"
        );
    }
    process
        .send("POST /once?status=502", "key-502", "another body")
        .await
        .assert_is(422, "key-reused");
}

#[tokio::test]
async fn a_layer_without_at_most_once_does_not_run_a_request_that_is_in_doubt() {
    let locks = LockManager::in_memory();
    let send = async |at_most_once, status: u16| {
        let layer = IdempotencyLayer::new(locks.clone(), "api", |_| Some("42".to_owned()));
        let respond = move |_| async move {
            let response = Response::builder().status(status).body(Body::empty());
            Ok::<_, Infallible>(response.unwrap())
        };
        let service = layer.at_most_once(at_most_once).layer(service_fn(respond));

        let request = Request::post("/pay").header("idempotency-key", "c0ffee-8e03978e");
        service
            .oneshot(request.body(Body::empty()).unwrap())
            .await
            .unwrap()
    };

    assert_eq!(send(true, 502).await.status(), 502);
    let (head, body) = send(false, 200).await.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    let body = String::from_utf8_lossy(&body);
    assert!(head.status == 500 && body.contains("in-doubt"), "{body}");
    assert!(!head.headers.contains_key("retry-after"));
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_retry_after_a_crash_fails_with_an_in_doubt_error() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", folder.path().display());
    let [first, second] = [
        Process::start("http: serve with max_hold", &url).await,
        Process::start("http: serve with max_hold", &url).await,
    ];
    let kill = async {
        eventually("the handler", async || {
            first.get("/runs/order").await == "1"
        })
        .await;
        first.child.kill();
    };
    tokio::join!(first.send("POST /once?gate=true", "k", "order"), kill);
    second
        .send("POST /once?gate=true", "k", "order")
        .await
        .assert_is(500, "in-doubt");
    assert_eq!(second.get("/runs/order").await, "0");
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_response_that_leaves_a_key_in_doubt_has_no_retry_after_header() {
    let process = Process::start("http: serve with max_hold", "memory://").await;
    for (query, status) in [
        ("busy=true", 500),
        ("status=503&retry_after=true", 503),
        ("gate=true", 500),
    ] {
        let line = format!("POST /once?{query}");
        let first = process.send(&line, query, query).await;
        assert!(
            first.status == status && !first.has("retry-after"),
            "{first:?}"
        );
        process
            .send(&line, query, query)
            .await
            .assert_is(500, "in-doubt");
    }

    // These responses keep their `Retry-After` header, because a retry would run the handler again.
    for (line, status) in [
        ("POST /once?status=429&retry_after=true", 429),
        ("POST /pay?busy=true", 409),
    ] {
        let reply = process.send(line, &status.to_string(), "").await;
        assert!(
            reply.status == status && reply.has("retry-after"),
            "{reply:?}"
        );
    }
}
