//! Logging to stderr and Prometheus metrics.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use axum::extract::{MatchedPath, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use metrics::{counter, histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tracing_subscriber::EnvFilter;

use crate::error::Error;
use crate::pay::Receipt;

/// The histogram buckets, in seconds, for lock wait times, lock hold times and request durations.
const BUCKETS: &[f64] = &[
    0.001, 0.005, 0.02, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
];

static METRICS: OnceLock<PrometheusHandle> = OnceLock::new();

/// Sets up logging and metrics for the process. A second call does nothing.
pub fn start() {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,sqlx=warn"));
    // This fails if a subscriber is already installed, in which case we keep using it.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .try_init();

    let builder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), BUCKETS);
    match builder.and_then(PrometheusBuilder::install_recorder) {
        Ok(handle) => {
            tokio::spawn(keep_up(METRICS.get_or_init(|| handle)));
        }
        Err(why) => tracing::debug!(%why, "a metrics recorder is already installed"),
    }
}

/// Drains the recorded samples into the buckets, so that they don't pile up if nobody scrapes.
async fn keep_up(handle: &'static PrometheusHandle) {
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        handle.run_upkeep();
    }
}

/// Serves `GET /metrics`, which includes the metrics from distlock's `metrics-0_25` feature.
pub async fn metrics() -> impl IntoResponse {
    let text = METRICS.get().map_or_default(PrometheusHandle::render);
    ([("content-type", "text/plain; version=0.0.4")], text)
}

/// Counts and times requests. They are labeled by route, because labeling by path would create a
/// time series for every order.
pub async fn count(request: Request, next: Next) -> Response {
    let route = request
        .extensions()
        .get::<MatchedPath>()
        .map_or("none", MatchedPath::as_str)
        .to_owned();
    let method = request.method().to_string();

    let begin = Instant::now();
    let response = next.run(request).await;

    let labels = [
        ("route", route),
        ("method", method),
        ("status", response.status().as_u16().to_string()),
    ];
    counter!("http_requests_total", &labels).increment(1);
    histogram!("http_request_seconds", &labels).record(begin.elapsed().as_secs_f64());
    response
}

/// Counts payments by their outcome.
pub fn note_payment(outcome: &Result<Receipt, Error>) {
    let result = outcome.as_ref().map_or_else(Error::kind, |_| "paid");
    counter!("payments_total", "result" => result).increment(1);
}
