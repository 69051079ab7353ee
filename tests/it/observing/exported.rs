//! Tests the traces that `tracing-opentelemetry` exports with a typical user's setup.

use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock};
use opentelemetry::Value;
use opentelemetry::trace::{SpanId, Status, TracerProvider as _};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use tracing::{Instrument as _, Level, info_span};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::prelude::*;

use crate::calls::keep_callsites_enabled;

const KEY: &str = "exported:4711";

#[distributed_lock(key = "exported:<id>", wait = "60s")]
async fn exported(id: u32) -> Result<u32, LockError> {
    async { tokio::task::yield_now().await }
        .instrument(info_span!("work"))
        .await;
    Ok(id)
}

/// Calls `exported` inside a span, and returns the exported spans. The call has to wait, because
/// its lock is initially held.
fn spans_of_a_call(without_keys: bool, keys_in_spans: bool) -> Vec<SpanData> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    keep_callsites_enabled();
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter.clone())
        .build();
    // If `without_keys` is true, this is the filter that the monitoring guide recommends.
    let filter = filter_fn(move |it| {
        !without_keys || *it.level() <= Level::INFO || it.is_span() && it.target() == "distlock"
    });
    let layer = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("it"))
        .with_filter(filter);
    tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
        runtime.block_on(call(keys_in_spans));
    });
    provider.force_flush().unwrap();
    exporter.get_finished_spans().unwrap()
}

async fn call(keys_in_spans: bool) {
    let locks = LockManager::builder()
        .url("memory://")
        .keys_in_spans(keys_in_spans)
        .build()
        .await
        .unwrap();
    let guard = locks.lock(KEY).acquire().await.unwrap();
    let call = tokio::spawn(
        locks
            .scope(exported(4_711))
            .instrument(info_span!("request")),
    );
    tokio::task::yield_now().await;
    // Keep the call waiting for a while, so that its trace has a measurable wait.
    tokio::time::sleep(WAITED).await;
    drop(guard);
    assert_eq!(call.await.unwrap().unwrap(), 4_711);
}

const WAITED: Duration = Duration::from_millis(50);

fn one<'a>(spans: &'a [SpanData], name: &str, parent: SpanId) -> &'a SpanData {
    let mut found = spans
        .iter()
        .filter(|span| span.name == name && span.parent_span_id == parent);
    match (found.next(), found.next()) {
        (Some(span), None) => span,
        _ => panic!("not one `{name}` below {parent}: {spans:#?}"),
    }
}

#[test]
fn the_call_and_its_body_are_traced_under_the_request_span() {
    let spans = spans_of_a_call(true, false);
    let request = one(&spans, "request", SpanId::INVALID);
    let call = one(&spans, "distributed_lock", request.span_context.span_id());
    let acquire = one(&spans, "acquire", call.span_context.span_id());
    let hold = one(&spans, "hold", call.span_context.span_id());
    let work = one(&spans, "work", request.span_context.span_id());

    let lasted = |span: &SpanData| span.end_time.duration_since(span.start_time).unwrap();
    assert!(
        lasted(acquire) >= WAITED,
        "the call waited for longer than its trace says: {acquire:#?}"
    );
    assert!(
        acquire.end_time <= hold.start_time,
        "it held before it had: {acquire:#?} {hold:#?}"
    );
    assert!(
        hold.start_time <= work.start_time && work.end_time <= hold.end_time,
        "{hold:#?} {work:#?}"
    );
    let function = call
        .attributes
        .iter()
        .find(|attribute| attribute.key.as_str() == "function")
        .unwrap();
    assert_eq!(
        function.value,
        Value::from("it::observing::exported::exported")
    );
    assert_eq!(call.status, Status::Unset);
}

#[test]
fn keys_are_not_exported_when_debug_events_are_filtered_out() {
    let without = format!("{:?}", spans_of_a_call(true, false));
    assert!(!without.contains(KEY), "{without}");
    assert!(format!("{:?}", spans_of_a_call(true, true)).contains(KEY));
    // Check that the key does appear without the filter. Otherwise the first assertion would prove
    // nothing.
    let with = format!("{:?}", spans_of_a_call(false, false));
    assert!(
        with.contains(KEY),
        "the events of the call are missing: {with}"
    );
}
