//! Metrics, through the `metrics` facade. No label is a key: there would be one for each order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{Label, counter, gauge, histogram};
use tracing::warn;

use super::{CleanUp, Event, Reporter, contained};
use crate::LostReason;
use crate::store::LockMode;

type Labels = [Label; 2];

pub(super) fn count(subject: Reporter<'_>, event: Event<'_>) {
    let waited = |result: &'static str, waited: Duration| search_ended(&labels(subject), result, waited);
    record(|| match event {
        Event::GaveUp { error, waited: time } => waited(error.label(), time),
        Event::Cancelled { waited: time } => waited("cancelled", time),
        Event::Replayed { waited: time } => waited("replayed", time),
        Event::Dropped => counter!("distlock_calls_dropped_total", labels(subject).to_vec()).increment(1),
        Event::InDoubt(outcome) => {
            counter!("distlock_doubts_total", with(&labels(subject), "result", outcome)).increment(1);
        }
        Event::NotSaved(_) => counter!("distlock_results_unsaved_total", labels(subject).to_vec()).increment(1),
        // Each lock counts, however many a call has.
        event => subject.keys.iter().for_each(|_| count_one(&labels(subject), event)),
    });
}

/// A call has found its locks.
pub(super) fn found(subject: Reporter<'_>, nested: bool) {
    let result = if nested { "nested" } else { "acquired" };
    record(|| search_ended(&labels(subject), result, subject.context.waited()));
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

fn count_one(labels: &Labels, event: Event<'_>) {
    let result = |value| with(labels, "result", value);
    match event {
        Event::Acquired { .. } => gauge!("distlock_held", labels.to_vec()).increment(1.0),
        Event::Refused(_) => counter!("distlock_attempts_failed_total", result("busy")).increment(1),
        Event::Failed(_) => counter!("distlock_attempts_failed_total", result("store")).increment(1),
        Event::Renewed { late } => {
            counter!("distlock_renewals_total", result("extended")).increment(1);
            histogram!("distlock_renewal_lateness_seconds", labels.to_vec()).record(late.as_secs_f64());
        }
        Event::RenewalFailed { .. } => counter!("distlock_renewals_total", result("failed")).increment(1),
        Event::Lost { reason, .. } => {
            counter!("distlock_losses_total", with(labels, "reason", word(reason))).increment(1);
        }
        Event::Ended { held_for } => {
            histogram!("distlock_held_seconds", labels.to_vec()).record(held_for.as_secs_f64());
            gauge!("distlock_held", labels.to_vec()).decrement(1.0);
        }
        Event::ReleaseFailed(_) => counter!("distlock_releases_failed_total", labels.to_vec()).increment(1),
        Event::CleanedUp(clean_up) => {
            let value = match clean_up {
                CleanUp::Freed => "freed",
                CleanUp::NothingThere => "nothing_there",
                CleanUp::LeftToExpire => "left_to_expire",
            };
            counter!("distlock_reclaims_total", result(value)).increment(1);
        }
        // These are about a call, and are counted once.
        Event::Nested
        | Event::Replayed { .. }
        | Event::GaveUp { .. }
        | Event::Cancelled { .. }
        | Event::Dropped
        | Event::InDoubt(_)
        | Event::NotSaved(_) => {}
    }
}

fn search_ended(labels: &Labels, result: &'static str, waited: Duration) {
    counter!("distlock_acquires_total", with(labels, "result", result)).increment(1);
    histogram!("distlock_wait_seconds", with(labels, "result", result)).record(waited.as_secs_f64());
}

fn labels(subject: Reporter<'_>) -> Labels {
    let kind = match subject.mode {
        LockMode::Exclusive => "exclusive",
        LockMode::Read => "read",
        LockMode::Permits(_) => "permit",
    };
    let function = subject.context.function.unwrap_or("without attribute");
    [Label::from_static_parts("function", function), Label::from_static_parts("kind", kind)]
}

fn with(labels: &Labels, name: &'static str, value: &'static str) -> Vec<Label> {
    let mut labels = labels.to_vec();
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
