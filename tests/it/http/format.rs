//! Tests the storage format of saved HTTP responses.

use std::convert::Infallible;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use distlock::LockManager;
use distlock::http::{IdempotencyLayer, SavedResponse};
use futures_util::stream;
use harness::server::Server;
use tower::{Layer, ServiceExt, service_fn};

use crate::fixture::connect;

/// The saved records for the idempotency keys `receipt`, `stream` and `newer`. Each line holds a
/// Redis key and its record.
const RECORDS: &str = include_str!("../../fixtures/http-1/redis.tsv");

type Parts = (StatusCode, HeaderMap, Bytes);

/// Sends a request as customer 42 to a handler that returns `response`.
async fn send(
    locks: &LockManager,
    key: &str,
    response: impl Fn() -> Response<Body> + Clone + Send + 'static,
) -> Parts {
    let layer =
        IdempotencyLayer::new(locks.clone(), "api", |_| Some("42".to_owned())).at_most_once(false);
    let service = layer.layer(service_fn(move |_| {
        std::future::ready(Ok::<_, Infallible>(response()))
    }));
    let request = Request::post("/payments?v=2")
        .header("idempotency-key", key)
        .header("content-type", "application/json");
    let (head, body) = service
        .oneshot(request.body(Body::from(r#"{"cents":1200}"#)).unwrap())
        .await
        .unwrap()
        .into_parts();
    (
        head.status,
        head.headers,
        to_bytes(body, usize::MAX).await.unwrap(),
    )
}

fn response((status, headers, body): Parts) -> Response<Body> {
    let mut response = Response::new(body.into());
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

fn receipt() -> Parts {
    let headers = [
        ("location", &b"/payments/7"[..]),
        ("link", b"<b>"),
        ("link", b"<caf\xe9>"),
    ];
    let headers = headers.map(|(name, value)| {
        (
            name.parse().unwrap(),
            HeaderValue::from_bytes(value).unwrap(),
        )
    });
    (
        StatusCode::CREATED,
        headers.into_iter().collect(),
        Bytes::from_static(b"receipt\0\xff"),
    )
}

fn replayed((status, mut headers, body): Parts) -> Parts {
    headers.insert("idempotent-replayed", HeaderValue::from_static("true"));
    (status, headers, body)
}

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn format_1_responses_are_replayed() {
    let server = Server::start().await;
    let mut redis = redis::Client::open(server.url())
        .unwrap()
        .get_connection()
        .unwrap();
    for line in RECORDS.lines() {
        redis::cmd("SET")
            .arg(line.split('\t').collect::<Vec<_>>())
            .exec(&mut redis)
            .unwrap();
    }
    let locks = connect(&server.url()).await;
    let retry = async |key| send(&locks, key, || panic!("the handler ran again")).await;
    assert_eq!(retry("receipt").await, replayed(receipt()));
    for key in ["stream", "newer"] {
        let (status, _, body) = retry(key).await;
        assert!(
            status == 500 && String::from_utf8_lossy(&body).contains("response-not-saved"),
            "{key}: {body:?}"
        );
    }
}

#[tokio::test]
async fn responses_are_saved_in_format_1() {
    let stream = Response::new(Body::from_stream(stream::iter([Ok::<_, Infallible>(
        "receipt",
    )])));
    for (mut response, line) in [response(receipt()), stream]
        .into_iter()
        .zip(RECORDS.lines())
    {
        let record: serde_json::Value =
            serde_json::from_str(line.split_once('\t').unwrap().1).unwrap();
        assert_eq!(
            serde_json::to_value(SavedResponse::of(&mut response).await).unwrap(),
            record["result"]
        );
    }
}

#[tokio::test]
async fn responses_are_replayed_without_cookies_or_hop_by_hop_headers() {
    let (locks, mut random) = (LockManager::in_memory(), fastrand::Rng::with_seed(1));
    for key in (0..300).map(|number| number.to_string()) {
        let (mut all, mut saved) = (HeaderMap::new(), HeaderMap::new());
        all.insert("connection", HeaderValue::from_static("close, X-Hop"));
        for _ in 0..random.usize(..12) {
            let names = [
                "link",
                "etag",
                "x-id",
                "content-encoding",
                "set-cookie",
                "date",
                "upgrade",
                "x-hop",
            ];
            let bytes: Vec<u8> = (0..random.usize(..20))
                .map(|_| random.u8(32..))
                .filter(|byte| *byte != 127)
                .collect();
            let (index, value) = (
                random.usize(..names.len()),
                HeaderValue::try_from(bytes).unwrap(),
            );
            all.append(names[index], value.clone());
            if index < 4 {
                saved.append(names[index], value);
            }
        }
        let length = if key == "0" {
            256 << 10
        } else {
            random.usize(..300)
        };
        let body: Bytes = (0..length).map(|_| random.u8(..)).collect();
        let first = (
            StatusCode::from_u16(random.u16(200..400)).unwrap(),
            all,
            body,
        );
        let copy = first.clone();
        assert_eq!(
            send(&locks, &key, move || response(copy.clone())).await,
            first
        );
        assert_eq!(
            send(&locks, &key, || panic!("the handler ran again")).await,
            replayed((first.0, saved, first.2))
        );
    }
}
