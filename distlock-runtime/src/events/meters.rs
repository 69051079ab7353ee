//! Metrics, through the `metrics` facade. No label is a key: there would be one for each order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{Label, counter, gauge, histogram};
use tracing::warn;

use super::{LockEventKind, Reporter, contained};
use crate::LostReason;

pub(super) fn count(subject: Reporter<'_>, event: &LockEventKind) {
    record(|| match *event {
        LockEventKind::GaveUp { reason, waited, .. } => search_ended(subject, reason, waited),
        LockEventKind::Cancelled { waited } => search_ended(subject, "cancelled", waited),
        LockEventKind::Replayed { waited } => search_ended(subject, "replayed", waited),
        LockEventKind::Dropped {} => counter!("distlock_calls_dropped_total", labels(subject)).increment(1),
        LockEventKind::InDoubt { outcome } => {
            counter!("distlock_doubts_total", with(subject, "result", outcome)).increment(1);
        }
        LockEventKind::NotSaved { .. } => counter!("distlock_results_unsaved_total", labels(subject)).increment(1),
        // Each lock counts, however many a call has.
        _ => subject.keys.iter().for_each(|_| count_one(subject, event)),
    });
}

/// A call has found its locks.
pub(super) fn found(subject: Reporter<'_>, nested: bool) {
    let result = if nested { "nested" } else { "acquired" };
    record(|| search_ended(subject, result, subject.context.waited()));
}

/// The recorder is the application's. If it panics, no lock, call or renewal fails.
pub(super) fn record(work: impl FnOnce()) {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    if let Err(panic) = contained(work)
        && !HAS_PANICKED.swap(true, Ordering::Relaxed)
    {
        warn!(target: "distlock", panic, "the recorder of metrics panicked; locks go on, and what they do may not be counted");
    }
}

fn count_one(subject: Reporter<'_>, event: &LockEventKind) {
    let result = |value| with(subject, "result", value);
    match *event {
        LockEventKind::Acquired { .. } => gauge!("distlock_held", labels(subject)).increment(1.0),
        LockEventKind::Refused { .. } => counter!("distlock_attempts_failed_total", result("busy")).increment(1),
        LockEventKind::Failed { .. } => counter!("distlock_attempts_failed_total", result("store")).increment(1),
        LockEventKind::Renewed { late } => {
            counter!("distlock_renewals_total", result("extended")).increment(1);
            histogram!("distlock_renewal_lateness_seconds", labels(subject)).record(late.as_secs_f64());
        }
        LockEventKind::RenewalFailed { .. } => counter!("distlock_renewals_total", result("failed")).increment(1),
        LockEventKind::Lost { reason, .. } => {
            counter!("distlock_losses_total", with(subject, "reason", word(reason))).increment(1);
        }
        LockEventKind::Ended { held_for } => {
            histogram!("distlock_held_seconds", labels(subject)).record(held_for.as_secs_f64());
            gauge!("distlock_held", labels(subject)).decrement(1.0);
        }
        LockEventKind::ReleaseFailed { .. } => counter!("distlock_releases_failed_total", labels(subject)).increment(1),
        LockEventKind::Reclaimed { freed } => {
            let value = if freed { "freed" } else { "nothing_there" };
            counter!("distlock_reclaims_total", result(value)).increment(1);
        }
        LockEventKind::LeftToExpire => counter!("distlock_reclaims_total", result("left_to_expire")).increment(1),
        // These are about a call, and are counted once.
        LockEventKind::Nested
        | LockEventKind::Replayed { .. }
        | LockEventKind::GaveUp { .. }
        | LockEventKind::Cancelled { .. }
        | LockEventKind::Dropped {}
        | LockEventKind::InDoubt { .. }
        | LockEventKind::NotSaved { .. } => {}
    }
}

fn search_ended(subject: Reporter<'_>, result: &'static str, waited: Duration) {
    counter!("distlock_acquires_total", with(subject, "result", result)).increment(1);
    histogram!("distlock_wait_seconds", with(subject, "result", result)).record(waited.as_secs_f64());
}

fn labels(subject: Reporter<'_>) -> Vec<Label> {
    let kind = subject.kind().unwrap_or("exclusive");
    let function = subject.context.function.unwrap_or("without attribute");
    vec![Label::from_static_parts("function", function), Label::from_static_parts("kind", kind)]
}

fn with(subject: Reporter<'_>, name: &'static str, value: &'static str) -> Vec<Label> {
    let mut labels = labels(subject);
    labels.push(Label::from_static_parts(name, value));
    labels
}

fn word(reason: LostReason) -> &'static str {
    match reason {
        LostReason::Gone => "gone",
        LostReason::Expired => "expired",
        LostReason::HeldTooLong => "held_too_long",
        LostReason::Shutdown => "shutdown",
        LostReason::Revoked => "revoked",
        LostReason::Released => "released",
    }
}
