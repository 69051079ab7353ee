//! Tests the logs and traces that a small service produces with commonly used loggers.

use std::time::{Duration, SystemTime};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockError, LockManager, distributed_lock, once, scheduled};
use harness::process::Child;
use opentelemetry::trace::{SpanId, Status, TracerProvider as _};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use rstest::rstest;
use serde_json::Value;
use tracing::field::Empty;
use tracing::{Instrument, Span, info_span, instrument};
use tracing_bunyan_formatter::{BunyanFormattingLayer, JsonStorageLayer};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::prelude::*;

use crate::calls::keep_callsites_enabled;

#[once(key = "order:<id>", idempotent = "24h")]
async fn pay(id: u64) -> Result<(), LockError> {
    tokio::task::yield_now().await;
    Span::current().record("user", "ada");
    ship(id).await
}

#[distributed_lock(key = "parcel:<id>")]
#[instrument(skip_all, fields(carrier = Empty))]
async fn ship(id: u64) -> Result<(), LockError> {
    Span::current().record("carrier", "post");
    Ok(())
}

#[distributed_lock(key = "reminder", min_hold = "1m")]
async fn remind() -> Result<(), LockError> {
    Ok(())
}

#[scheduled(key = "below", every = "1h")]
#[instrument(err)]
async fn instrumented_below() -> Result<(), LockError> {
    Err(LockError::NotInstalled)
}

#[instrument(err)]
#[scheduled(key = "above", every = "1h")]
async fn instrumented_above() -> Result<(), LockError> {
    Err(LockError::NotInstalled)
}

#[scheduled(key = "report", every = "1h")]
async fn report() {
    tracing::info!("writing the report");
}

#[scheduled(key = "hanging", every = "1h", max_hold = "1m")]
async fn hanging() {
    std::future::pending::<()>().await;
}

/// Runs a part of the service on a paused clock.
fn run(part: &str) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build();
    runtime.unwrap().block_on(async {
        follow_tokio_clock(SystemTime::now());
        let store = TestStore::new();
        let locks = LockManager::builder().store(store.clone()).build().await;
        let locks = locks.unwrap();
        locks.scope(run_part(part, &store)).await;
        locks.shutdown(Duration::ZERO).await;
    });
}

async fn run_part(part: &str, store: &TestStore) {
    let request = || info_span!("request", id = 7, user = Empty);
    let two_hours = Duration::from_hours(2);
    match part {
        "request" => pay(42).instrument(request()).await.unwrap(),
        "min_hold" => {
            remind().instrument(request()).await.unwrap();
            info_span!("afterwards").in_scope(|| ());
            tokio::time::sleep(two_hours).await;
        }
        "refusal" => {
            store.refuse(u32::MAX);
            ship(42).instrument(request()).await.unwrap_err();
        }
        "job" => drop(store.fire("report", report().instrument(request())).await),
        "hanging" => drop(store.fire("hanging", hanging()).await),
        "below" => drop(tokio::time::timeout(two_hours, instrumented_below()).await),
        "above" => drop(tokio::time::timeout(two_hours, instrumented_above()).await),
        _ => panic!("no part `{part}`"),
    }
}

/// Runs the service as a child process, because loggers are global. The arguments are the name of
/// the logger and the part of the service to run.
pub(crate) fn serve(arguments: &[&str]) {
    if arguments[0] == "env_logger" {
        env_logger::builder().parse_filters("info").init();
    } else {
        let bunyan = BunyanFormattingLayer::new("shop".to_owned(), std::io::stderr);
        let subscriber = tracing_subscriber::registry().with(EnvFilter::new("info"));
        tracing::subscriber::set_global_default(subscriber.with(JsonStorageLayer).with(bunyan))
            .unwrap();
    }
    run(arguments[1]);
    // Print an end marker to the same stream as the log. Once the test sees the marker, it has read
    // the whole log.
    eprintln!("the end of the log");
}

/// Runs a part of the service, and returns the lines that it logs with the `distlock` target.
async fn log_of(logger: &str, part: &str) -> Vec<String> {
    let child = Child::spawn("observing: serve", &[logger, part]).await;
    assert!(child.wait().await.status.success());
    let has_all = async || child.output().contains("the end of the log");
    harness::eventually::eventually("the end of the output", has_all).await;

    let output = child.output();
    println!("{output}");
    let has_request = output.to_lowercase().contains("request");
    assert!(has_request, "the logger doesn't work");
    let is_ours = |line: &&str| line.contains(" distlock]") || line.contains(r#":"distlock""#);
    output.lines().filter(is_ours).map(str::to_owned).collect()
}

#[rstest]
#[tokio::test]
async fn an_ordinary_call_logs_nothing(
    #[values("env_logger", "bunyan")] logger: &str,
    #[values("request", "min_hold")] part: &str,
) {
    assert_eq!(log_of(logger, part).await, [""; 0]);
}

#[rstest]
#[tokio::test]
async fn a_warning_names_its_function(#[values("env_logger", "bunyan")] logger: &str) {
    let [warning] = &log_of(logger, "refusal").await[..] else {
        panic!("there should be one line");
    };
    assert!(warning.contains("observing::service::ship"), "{warning}");
}

#[tokio::test]
async fn a_warning_includes_the_fields_of_its_request() {
    let lines = log_of("bunyan", "refusal").await;
    let warning: Value = serde_json::from_str(&lines[0]).unwrap();
    assert_eq!((&warning["level"], &warning["id"]), (&40.into(), &7.into()));
}

#[rstest]
#[tokio::test]
async fn each_log_line_of_a_job_names_its_function(#[values("env_logger", "bunyan")] logger: &str) {
    let lines = log_of(logger, "job").await;
    assert!(lines.concat().contains("job succeeded"), "{lines:#?}");
    for line in lines {
        let is_info = line.contains("INFO") || line.contains(r#""level":30"#);
        assert!(
            is_info && line.contains("observing::service::report"),
            "{line}"
        );
    }
}

/// Runs a part of the service, and returns the exported spans in the order in which they ended.
fn spans_of(part: &str, filter: &str) -> Vec<SpanData> {
    keep_callsites_enabled();
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter.clone())
        .build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("it"));
    let subscriber = tracing_subscriber::registry().with(layer.with_filter(EnvFilter::new(filter)));

    tracing::subscriber::with_default(subscriber, || run(part));
    exporter.get_finished_spans().unwrap()
}

/// Returns a sorted list of span paths. A path is the names of a span's ancestors and of the span
/// itself, joined by `/`.
fn paths(spans: &[SpanData]) -> Vec<String> {
    fn path(span: &SpanData, all: &[SpanData]) -> String {
        if span.parent_span_id == SpanId::INVALID {
            return span.name.to_string();
        }
        let is_parent = |other: &&SpanData| other.span_context.span_id() == span.parent_span_id;
        format!(
            "{}/{}",
            path(all.iter().find(is_parent).unwrap(), all),
            span.name
        )
    }

    let mut paths: Vec<_> = spans.iter().map(|span| path(span, spans)).collect();
    paths.sort();
    paths
}

fn attribute(spans: &[SpanData], span: &str, name: &str) -> Option<String> {
    let span = spans.iter().find(|known| known.name == span)?;
    let found = span.attributes.iter().find(|it| it.key.as_str() == name);
    Some(found?.value.to_string())
}

#[rstest]
#[case("info", &["request", "request/ship"])]
#[case("info,distlock=debug", &[
    "request",
    "request/distributed_lock",
    "request/distributed_lock/acquire",
    "request/distributed_lock/hold",
    "request/ship",
    "request/ship/distributed_lock",
    "request/ship/distributed_lock/acquire",
    "request/ship/distributed_lock/hold",
])]
fn the_body_runs_in_its_callers_span(#[case] filter: &str, #[case] expected: &[&str]) {
    let spans = spans_of("request", filter);

    assert_eq!(paths(&spans), expected);
    assert_eq!(attribute(&spans, "request", "user").unwrap(), "ada");
    assert_eq!(attribute(&spans, "ship", "carrier").unwrap(), "post");
}

#[test]
fn min_hold_does_not_keep_the_request_span_open() {
    let spans = spans_of("min_hold", "info");

    let names: Vec<_> = spans.iter().map(|span| &span.name).collect();
    assert_eq!(names, ["request", "afterwards"]);
}

#[rstest]
fn each_job_run_is_a_single_root_span(#[values("info", "trace")] filter: &str) {
    let spans = spans_of("job", filter);

    // The job's span is a root, even though its task was started inside the request.
    assert_eq!(paths(&spans), ["job", "request"]);
    let function = attribute(&spans, "job", "function").unwrap();
    assert_eq!(function, "it::observing::service::report");
    assert_eq!(attribute(&spans, "job", "key"), None);
    assert_eq!(spans[0].status, Status::Unset);
}

#[test]
fn the_span_of_a_stopped_run_has_an_error_status() {
    let spans = spans_of("hanging", "info");

    assert_eq!(paths(&spans), ["job"]);
    assert!(
        matches!(spans[0].status, Status::Error { .. }),
        "{spans:#?}"
    );
}

#[rstest]
fn the_instrument_attribute_creates_a_span_for_each_job_run(
    #[values("below", "above")] order: &str,
) {
    let spans = spans_of(order, "debug");

    let own = format!("job/instrumented_{order}");
    assert_eq!(paths(&spans), ["job", "job", &own, &own]);
    for span in spans {
        assert!(matches!(span.status, Status::Error { .. }), "{span:#?}");
    }
}
