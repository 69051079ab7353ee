//! Writes metrics to the application's recorders.
//!
//! Each major version of the `metrics` crate has its own global recorder, and distlock has a Cargo
//! feature for each version. Every function in this module writes once to each version that is
//! enabled.

#![cfg_attr(not(any(feature = "metrics", feature = "metrics-0_25")), allow(unused))]

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::warn;

use crate::events::contained;

/// Whether any version of `metrics` is turned on.
pub(crate) const HAS_METRICS: bool = cfg!(any(feature = "metrics", feature = "metrics-0_25"));

/// The name and the value of a label.
pub(in crate::events) type Label = (&'static str, Cow<'static, str>);

/// Evaluates `$write` once for each enabled version of `metrics`. Inside `$write`, `facade` refers
/// to that version's crate.
macro_rules! for_each_version {
    ($write:expr) => {
        #[cfg(feature = "metrics")]
        catch_panic(|| {
            use metrics as facade;
            $write;
        });
        #[cfg(feature = "metrics-0_25")]
        catch_panic(|| {
            use metrics_0_25 as facade;
            $write;
        });
    };
}

/// Sets the text that an exporter shows as a metric's `HELP`. The metric's type is inferred from
/// the suffix of its name.
pub(super) fn describe(name: &'static str, text: &'static str) {
    for_each_version!(if name.ends_with("_total") {
        facade::describe_counter!(name, text);
    } else if name.ends_with("_seconds") && !name.ends_with("_timestamp_seconds") {
        facade::describe_histogram!(name, text);
    } else {
        facade::describe_gauge!(name, text);
    });
}

pub(in crate::events) fn increment_counter(name: &'static str, labels: &[Label], count: u64) {
    for_each_version!(facade::counter!(name, labels).increment(count));
}

pub(super) fn increment_gauge(name: &'static str, labels: &[Label], count: u32) {
    for_each_version!(facade::gauge!(name, labels).increment(count));
}

pub(super) fn decrement_gauge(name: &'static str, labels: &[Label], count: u32) {
    for_each_version!(facade::gauge!(name, labels).decrement(count));
}

#[cfg(feature = "idempotent")]
pub(in crate::events) fn set_gauge(name: &'static str, labels: &[Label], value: f64) {
    for_each_version!(facade::gauge!(name, labels).set(value));
}

/// Adds `count` samples of `time` to a histogram.
pub(super) fn record_time(name: &'static str, labels: &[Label], time: Duration, count: usize) {
    for_each_version!(facade::histogram!(name, labels).record_many(time, count));
}

/// Runs `write` and catches any panic in the application's recorder, so that the panic can't make a
/// call or a renewal fail. Only the first panic is logged.
fn catch_panic(write: impl FnOnce()) {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    if let Err(panic) = contained(write)
        && !HAS_PANICKED.swap(true, Ordering::Relaxed)
    {
        warn!(
            target: "distlock",
            panic,
            "the recorder of metrics panicked; locks go on, and what they do may not be counted"
        );
    }
}
