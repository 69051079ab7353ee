//! Tests streaming responses and the options of `IdempotencyLayer`.

use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response};
use distlock::LockManager;
use distlock::http::IdempotencyLayer;
use futures_util::stream;
use http_body_util::BodyExt;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tower::{Layer, ServiceExt, service_fn};
use tracing::Level;

use crate::events;
use crate::fixture::LONG;

const LIMIT: usize = 10;

fn layer() -> IdempotencyLayer {
    IdempotencyLayer::new(LockManager::in_memory(), "api", |_| Some("42".to_owned()))
        .at_most_once(false)
        .max_response(LIMIT)
        .wait(LONG)
}

/// Sends a request to a handler that returns `response`. If `response` is `None`, the handler must
/// not run.
async fn send(
    layer: &IdempotencyLayer,
    method: Method,
    response: Option<Response<Body>>,
) -> Response<Body> {
    let response = Arc::new(Mutex::new(response));
    let handler = move |_| {
        ready(Ok::<_, Infallible>(
            response
                .lock()
                .unwrap()
                .take()
                .expect("the handler ran again"),
        ))
    };
    let request = Request::builder()
        .method(method)
        .header("idempotency-key", "k")
        .body(Body::empty())
        .unwrap();
    layer
        .layer(service_fn(handler))
        .oneshot(request)
        .await
        .unwrap()
}

async fn first(layer: &IdempotencyLayer, response: Response<Body>) -> Response<Body> {
    send(layer, Method::POST, Some(response)).await
}

async fn retry(layer: &IdempotencyLayer) -> (u16, String) {
    read(send(layer, Method::POST, None).await).await
}

async fn read(response: Response<Body>) -> (u16, String) {
    let (head, body) = response.into_parts();
    (
        head.status.as_u16(),
        String::from_utf8(to_bytes(body, usize::MAX).await.unwrap().into()).unwrap(),
    )
}

/// Returns a sender and a body of unknown length. The body ends when the sender is dropped.
fn channel() -> (UnboundedSender<&'static str>, Body) {
    let (chunks, mut received) = unbounded_channel();
    let stream = stream::poll_fn(move |cx| {
        received
            .poll_recv(cx)
            .map(|chunk| chunk.map(Ok::<_, Infallible>))
    });
    (chunks, Body::from_stream(stream))
}

fn streamed(chunks: &[&'static str]) -> Body {
    let (sender, body) = channel();
    for chunk in chunks {
        sender.send(chunk).unwrap();
    }
    body
}

#[tokio::test]
async fn a_streamed_response_within_the_size_limit_is_replayed() {
    for (head, chunks) in [
        (
            Response::builder().header("content-length", 7),
            &["rec", "eipt"][..],
        ),
        (Response::builder().status(204), &[]),
        (
            Response::builder().header("content-encoding", "gzip"),
            &["01234", "56789"],
        ),
    ] {
        let layer = layer();
        let first = read(first(&layer, head.body(streamed(chunks)).unwrap()).await).await;
        assert_eq!(first.1, chunks.concat());
        assert_eq!(retry(&layer).await, first);
    }
}

#[tokio::test]
async fn a_truncated_stream_returns_500_and_is_not_saved() {
    let (layer, cut) = (
        layer(),
        Response::builder()
            .header("content-length", 7)
            .body(streamed(&["rec"])),
    );
    assert_eq!(first(&layer, cut.unwrap()).await.status(), 500);
    assert!(retry(&layer).await.1.contains("response-not-saved"));
}

#[tokio::test]
async fn a_slow_stream_is_forwarded_immediately_and_saved_after_a_disconnect() {
    let (layer, (chunks, body)) = (layer(), channel());
    let mut body = first(&layer, Response::new(body)).await.into_body();
    chunks.send("rec").unwrap();
    assert_eq!(
        body.frame().await.unwrap().unwrap().into_data().unwrap(),
        "rec"
    );
    drop(body);
    chunks.send("eipt").expect("the body goes on");
    drop(chunks);
    assert_eq!(retry(&layer).await, (200, "receipt".to_owned()));
}

#[tokio::test]
async fn a_retry_returns_500_if_the_streamed_response_was_not_saved() {
    let (layer_of_long, layer_of_events) = (layer(), layer());
    let long = first(
        &layer_of_long,
        Response::new(streamed(&["01234", "567890", "rest"])),
    )
    .await;
    assert_eq!(read(long).await.1, "01234567890rest");
    let (_chunks, body) = channel();
    drop(
        first(
            &layer_of_events,
            Response::builder()
                .header("content-type", "text/event-stream")
                .body(body)
                .unwrap(),
        )
        .await,
    );
    for layer in [layer_of_long, layer_of_events] {
        let (status, problem) = retry(&layer).await;
        assert!(
            status == 500 && problem.contains("may have been processed"),
            "{problem}"
        );
    }
}

/// Also checks that a retry doesn't run the handler again.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_stream_that_outlives_max_hold_is_not_cut_off() {
    let (layer, (chunks, body)) = (layer().max_hold(Duration::from_secs(1)), channel());
    let response = first(&layer, Response::new(body)).await;
    assert!(retry(&layer).await.1.contains("response-not-saved"));
    chunks.send("receipt").unwrap();
    drop(chunks);
    assert_eq!(read(response).await.1, "receipt");
}

#[tokio::test]
async fn a_client_that_never_reads_its_response_does_not_block_a_retry() {
    let layer = layer();
    let _unread = first(&layer, Response::new(streamed(&["rec", "eipt"]))).await;
    assert_eq!(retry(&layer).await, (200, "receipt".to_owned()));
}

#[tokio::test]
async fn the_first_response_keeps_its_trailers() {
    let trailers =
        HeaderMap::from_iter([("checksum".parse().unwrap(), HeaderValue::from_static("7"))]);
    for body in [Body::from("receipt"), streamed(&["receipt"])] {
        let (layer, body) = (
            layer(),
            Body::new(body.with_trailers(ready(Some(Ok(trailers.clone()))))),
        );
        let collected = first(&layer, Response::new(body))
            .await
            .into_body()
            .collect()
            .await
            .unwrap();
        assert_eq!(collected.trailers(), Some(&trailers));
        assert_eq!(collected.to_bytes(), Bytes::from("receipt"));
        assert_eq!(retry(&layer).await.1, "receipt");
    }
}

/// Sends `body` with this `Content-Length`, to a handler that returns its request's body.
async fn echo(length: usize, body: Body) -> Response<Body> {
    let handler =
        |request: Request<Body>| ready(Ok::<_, Infallible>(Response::new(request.into_body())));
    let request = Request::post("/")
        .header("idempotency-key", "k")
        .header("content-length", length);
    let service = layer().layer(service_fn(handler));
    service.oneshot(request.body(body).unwrap()).await.unwrap()
}

#[tokio::test]
async fn a_request_keeps_its_trailers() {
    let trailers =
        HeaderMap::from_iter([("checksum".parse().unwrap(), HeaderValue::from_static("7"))]);
    let body = Body::from("order").with_trailers(ready(Some(Ok(trailers.clone()))));
    let echoed = echo(5, Body::new(body)).await.into_body().collect().await;
    assert_eq!(echoed.unwrap().trailers(), Some(&trailers));
}

#[tokio::test]
async fn a_request_that_ends_early_is_rejected_unless_an_outer_layer_has_replaced_its_body() {
    assert_eq!(echo(9, streamed(&["order"])).await.status(), 400);
    assert_eq!(echo(3, streamed(&["order"])).await.status(), 200);
    assert_eq!(echo(9, Body::from("order")).await.status(), 200);
}

#[tokio::test]
async fn only_the_configured_http_methods_are_made_idempotent() {
    let layer = layer().methods([Method::PUT]);
    for (method, handled, expected) in [
        (Method::PUT, "a", "a"),
        (Method::PUT, "b", "a"),
        (Method::POST, "c", "c"),
    ] {
        assert_eq!(
            read(send(&layer, method, Some(Response::new(handled.into()))).await)
                .await
                .1,
            expected
        );
    }
}

#[test]
fn an_invalid_option_is_reported_before_any_request() {
    events::capture_logs();
    let wrong = || layer().wait(Duration::from_secs(777_777));
    assert!(wrong().check().unwrap_err().to_string().contains("`wait`") && layer().check().is_ok());
    wrong().layer(());
    assert_eq!(events::logs_containing(Level::ERROR, "777777").len(), 1);
}

#[tokio::test]
async fn a_problem_response_links_to_the_documentation() {
    let layer = IdempotencyLayer::new(LockManager::in_memory(), "api", |_| None)
        .at_most_once(false)
        .documentation("https://shop.example/retries".parse().unwrap());
    assert_eq!(
        send(&layer, Method::POST, None).await.headers()["link"],
        r#"<https://shop.example/retries>; rel="describedby""#
    );
}

/// Tests the recipe in `docs/recipes/shared-locks.md#limit-concurrency`.
#[tokio::test]
async fn a_response_body_holds_its_permit_until_it_ends_or_is_dropped() {
    use futures_util::StreamExt as _;

    let locks = LockManager::in_memory();
    let export = async |wait| {
        let permit = locks
            .lock("exports")
            .permits(2)
            .wait(wait)
            .acquire()
            .await?;
        let rows = stream::iter(["a", "b"]);
        let rows = rows.map(move |row| permit.lease().ensure_held().map(|()| row));
        Ok::<_, distlock::LockError>(Body::from_stream(rows))
    };
    let (at_once, patient) = (Duration::ZERO, LONG);

    let [read, abandoned] = [export(at_once).await, export(at_once).await].map(Result::unwrap);
    assert!(export(at_once).await.unwrap_err().is_busy());

    assert_eq!(to_bytes(read, 2).await.unwrap(), "ab");
    drop(abandoned);
    let _both = [export(patient).await, export(patient).await].map(Result::unwrap);
}
