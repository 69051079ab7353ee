//! Tests each row of the table in `docs/reference/http.md`, using two processes.

use futures_util::future::{Either, select};
use harness::eventually::eventually;
use harness::proxy::Proxy;
use harness::server::free_port;

use super::service::LIMIT;
use super::{Process, Reply};
use crate::fixture::Fixture;

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn idempotent_http_requests_behave_as_documented_on_redis() {
    all_rows(&Fixture::redis().await).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn idempotent_http_requests_behave_as_documented_on_postgres() {
    all_rows(&Fixture::postgres().await).await;
}

struct Pair(Process, Process);

impl Pair {
    /// Returns how many times the handler has run for bodies that contain `text`.
    async fn runs(&self, text: &str) -> usize {
        let count = async |process: &Process| {
            process
                .get(&format!("/runs/{text}"))
                .await
                .parse::<usize>()
                .unwrap()
        };
        count(&self.0).await + count(&self.1).await
    }

    /// Sends a request that blocks in the first process's handler. Awaits `then` while the request
    /// is blocked, and unblocks it afterwards. `key` is used as both the idempotency key and the
    /// request body.
    async fn during<T>(&self, line: &str, key: &str, then: impl Future<Output = T>) -> (Reply, T) {
        tokio::join!(self.0.send(line, key, key), async {
            eventually("the handler to begin", async || self.runs(key).await == 1).await;
            let output = then.await;
            self.0.get("/open").await;
            output
        })
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_handler_that_loses_its_lock_has_an_unknown_outcome() {
    let process = Process::start("http: serve with max_hold", "memory://").await;
    let reply = process.send("POST /wait?gate=true", "lost", "lost").await;
    reply.assert_is(500, "outcome-unknown");
    assert!(process.get("/warnings/api:").await.contains("lock lost"));
}

async fn all_rows(store: &Fixture) {
    let address = store
        .url
        .split(['/', '@', '?'])
        .find(|part| part.starts_with("127.0.0.1:"))
        .unwrap();
    let proxy = Proxy::start_before(address.to_owned(), free_port()).await;
    let behind_proxy = store.url.replace(address, &proxy.address());
    let pair = Pair(
        Process::start("http: serve", &store.url).await,
        Process::start("http: serve", &behind_proxy).await,
    );
    other_requests_pass(&pair).await;
    bad_requests_run_nothing(&pair).await;
    a_retry_gets_the_first_response(&pair).await;
    customers_share_nothing(&pair).await;
    duplicates_run_once(&pair).await;
    only_final_responses_are_saved(&pair).await;
    work_is_done_once_without_its_response(&pair).await;
    let warnings = pair.0.get("/warnings/api:").await + &pair.1.get("/warnings/api:").await;
    // The only client mistake that logs a warning is reusing an idempotency key for a different
    // request. That mistake deserves a warning, because if the client keeps retrying, the handler
    // runs a second time once the saved response expires.
    let mut warnings = warnings.split_inclusive('}');
    let other = warnings.find(|warning| !warning.contains("belongs to another request"));
    assert_eq!(other, None, "a client's mistake is a warning");
    failures_run_nothing(&pair, &proxy).await;
}

async fn other_requests_pass(pair: &Pair) {
    for _ in 0..2 {
        assert_eq!(
            pair.0
                .send_with("POST /pay", &[], &"passes".repeat(LIMIT))
                .await
                .status,
            201
        );
        for method in ["GET", "PUT", "DELETE"] {
            assert_eq!(
                pair.0
                    .send(&format!("{method} /required"), "not a key", "passes")
                    .await
                    .status,
                201
            );
        }
    }
    assert_eq!(pair.runs("passes").await, 8);
}

async fn bad_requests_run_nothing(pair: &Pair) {
    let Pair(one, _) = pair;
    one.send_with("POST /required", &["Customer: 1"], "refused")
        .await
        .assert_is(400, "key-missing");
    for key in [
        "",
        "\"\"",
        "a, b",
        "b,b",
        "a,b,a,b",
        "\"open",
        "café",
        &"k".repeat(256),
        "k\r\nIdempotency-Key: k",
    ] {
        one.send("POST /pay", key, "refused")
            .await
            .assert_is(400, "key-invalid");
    }
    for customer in ["Other: 1", "Customer: "] {
        one.send_with("POST /pay", &["Idempotency-Key: k", customer], "refused")
            .await
            .assert_is(403, "scope-missing");
    }
    // The client never finishes sending either request body. If it gets a response, the server
    // can't have waited for the whole body.
    let chunk = format!("{size:x}\r\n{:-<size$}", "refused", size = LIMIT + 1);
    for (framing, body) in [
        ("Content-Length: 9999999999", ""),
        ("Transfer-Encoding: chunked", &chunk),
    ] {
        let reply = one
            .send_raw(
                "POST /pay",
                &["Idempotency-Key: k", "Customer: 1", framing],
                body,
            )
            .await;
        reply.assert_is(413, "request-too-large");
    }
    let broken = [
        "Idempotency-Key: k",
        "Customer: 1",
        "Transfer-Encoding: chunked",
    ];
    one.send_raw("POST /pay", &broken, "7\r\nrefused\r\nzz\r\n")
        .await
        .assert_is(400, "request-unreadable");
    assert_eq!(pair.runs("refused").await, 0);
    assert_eq!(
        one.send("POST /pay", &"k".repeat(255), &"x".repeat(LIMIT))
            .await
            .status,
        201
    );
}

async fn a_retry_gets_the_first_response(pair: &Pair) {
    let Pair(one, other) = pair;
    let first = one.send("PATCH /pay", r"a\b", "retried").await;
    assert!(
        first.has("set-cookie")
            && first.has(r"link: <caf\xe9>")
            && !first.has("idempotent-replayed"),
        "{first:?}"
    );
    other
        .send("PATCH /pay", r#""a\\b""#, "retried")
        .await
        .assert_replays(&first);
    for (line, body) in [
        ("POST /pay", "retried"),
        ("PATCH /refund", "retried"),
        ("PATCH /pay?size=0", "retried"),
        ("PATCH /pay", "retried!"),
    ] {
        other
            .send(line, r"a\b", body)
            .await
            .assert_is(422, "key-reused");
    }
    let typed = [
        r"Idempotency-Key: a\b",
        "Customer: 1",
        "Content-Type: text/csv",
    ];
    other
        .send_with("PATCH /pay", &typed, "retried")
        .await
        .assert_is(422, "key-reused");
    assert_eq!(pair.runs("retried").await, 1);

    let first = one.send("POST /custom?status=500", "custom", "own").await;
    other
        .send("POST /custom", "custom", "OWN")
        .await
        .assert_replays(&first);
    other
        .send("POST /custom", "custom", "else")
        .await
        .assert_is(422, "key-reused");
}

async fn customers_share_nothing(pair: &Pair) {
    let long = "x".repeat(5_000);
    let owners = [
        ("a", "b:c"),
        ("a:b", "c"),
        ("a%3Ab", "c"),
        ("ab", "c"),
        ("a", "bc"),
        ("A", "bc"),
        ("}é", "c"),
        (&long, "c"),
    ];
    for (customer, key) in owners.iter().chain(&owners) {
        let headers = [
            &*format!("Idempotency-Key: {key}"),
            &format!("Customer: {customer}"),
        ];
        assert_eq!(
            pair.1
                .send_with("POST /pay", &headers, "scoped")
                .await
                .status,
            201
        );
    }
    assert_eq!(pair.runs("scoped").await, owners.len());
}

async fn duplicates_run_once(pair: &Pair) {
    let Pair(one, other) = pair;
    let line = "POST /pay?gate=true";
    let duplicates = async {
        [
            one.send(line, "busy", "busy").await,
            other.send(line, "busy", "busy").await,
        ]
    };
    let (first, duplicates) = pair.during(line, "busy", duplicates).await;
    for duplicate in duplicates {
        duplicate.assert_is(409, "in-progress");
        // Accept a range of values, because `Retry-After` is longer on a slow machine. The
        // simulation tests check the exact value.
        let has_pause = |seconds| {
            duplicate
                .headers
                .contains(&format!("retry-after: {seconds}"))
        };
        assert!((1..=10).any(has_pause), "{duplicate:?}");
    }
    other
        .send(line, "busy", "busy")
        .await
        .assert_replays(&first);

    // Send two duplicate requests. Only one is allowed to wait, so once either is rejected, we know
    // that the other is waiting.
    let line = "POST /crowded?gate=true";
    let duplicate = || Box::pin(other.send(line, "waits", "waits"));
    let (first, Either::Left((refused, waiting)) | Either::Right((refused, waiting))) = pair
        .during(line, "waits", select(duplicate(), duplicate()))
        .await;
    refused.assert_is(503, "unavailable");
    waiting.await.assert_replays(&first);
    assert_eq!((pair.runs("busy").await, pair.runs("waits").await), (1, 1));
}

async fn only_final_responses_are_saved(pair: &Pair) {
    let saved = [
        "200",
        "204",
        "202&retry_after=true",
        "303",
        "402",
        "404",
        "409",
        "410",
    ]
    .map(|status| (status, 1));
    let not_saved = [
        "400",
        "401",
        "403",
        "409&retry_after=true",
        "422",
        "429",
        "500",
        "503",
    ]
    .map(|status| (status, 2));
    for (index, (status, runs)) in saved.into_iter().chain(not_saved).enumerate() {
        let (line, key) = (
            format!("POST /pay?status={status}"),
            format!("status-{index}-"),
        );
        let replies = [
            pair.0.send(&line, &key, &key).await,
            pair.1.send(&line, &key, &key).await,
        ];
        assert!(
            replies
                .iter()
                .all(|reply| status.starts_with(&reply.status.to_string())),
            "{replies:?}"
        );
        assert_eq!(pair.runs(&key).await, runs, "{status}");
    }
}

async fn work_is_done_once_without_its_response(pair: &Pair) {
    for (key, query) in [
        ("large", format!("size={}", LIMIT + 1)),
        ("stream", format!("stream=true&size={}", LIMIT + 1)),
    ] {
        let line = format!("POST /pay?{query}");
        let first = pair.0.send(&line, key, key).await;
        assert!(first.status == 201 && first.body.contains(key), "{first:?}");
        pair.1
            .send(&line, key, key)
            .await
            .assert_is(500, "response-not-saved");
        assert_eq!(pair.runs(key).await, 1);
    }
    let line = format!("POST /pay?size={LIMIT}");
    let first = pair.0.send(&line, "fits", "fits").await;
    pair.1
        .send(&line, "fits", "fits")
        .await
        .assert_replays(&first);
}

async fn failures_run_nothing(pair: &Pair, proxy: &Proxy) {
    let Pair(one, other) = pair;
    one.send("POST /wrong", "k", "unprotected")
        .await
        .assert_is(500, "misconfigured");
    assert!(one.get("/warnings/fixed").await.contains("`idempotent`"));
    proxy.refuse().await;
    one.get("/shutdown").await;
    for process in [one, other] {
        let reply = process.send("POST /pay", "down", "unprotected").await;
        reply.assert_is(503, "unavailable");
        assert!(reply.has("retry-after") && !reply.body.contains("127.0.0.1"));
    }
    assert_eq!(pair.runs("unprotected").await, 0);
}
