//! Records metrics through the `metrics` facade. Lock keys are never used as labels, because their
//! cardinality is unbounded.
//!
//! `distlock_acquires_total` and `distlock_wait_seconds` count each call once, even if it locks
//! several keys. They don't count calls with an invalid key or option.
//!
//! Each version of `metrics` has its own global recorder. The features for both versions produce
//! the same series, and can be enabled together.

pub(super) mod recorders;

use std::time::Duration;

use self::recorders::{Label, decrement_gauge, increment_counter, increment_gauge, record_time};
use super::{LockEventKind, Reporter};
use crate::LostReason;

/// The name of each metric, and the text that an exporter shows as its `HELP`.
const DESCRIPTIONS: [(&str, &str); 20] = [
    (
        "distlock_acquires_total",
        "Calls that tried to acquire a lock",
    ),
    (
        "distlock_acquires_skipped_total",
        "Calls that found the lock busy and were configured not to wait",
    ),
    (
        "distlock_wait_seconds",
        "How long calls waited before they acquired the lock or gave up",
    ),
    (
        "distlock_attempts_failed_total",
        "Failed attempts to acquire a lock (one call can make several attempts)",
    ),
    (
        "distlock_held",
        "Number of locks that this process currently holds",
    ),
    ("distlock_held_seconds", "How long locks were held"),
    (
        "distlock_renewals_total",
        "Attempts to renew a lock's lease",
    ),
    (
        "distlock_renewal_lateness_seconds",
        "Time from when a renewal was due until the store confirmed it",
    ),
    ("distlock_losses_total", "Lost locks"),
    (
        "distlock_releases_failed_total",
        "Requests to release a lock that failed or timed out",
    ),
    (
        "distlock_reclaims_total",
        "Locks that had to be released later, in the background",
    ),
    (
        "distlock_calls_dropped_total",
        "Idempotent calls that were cancelled while running",
    ),
    (
        "distlock_doubts_total",
        "Calls that left their key in doubt, or found it already in doubt",
    ),
    (
        "distlock_results_unsaved_total",
        "Successful idempotent calls whose results could not be saved for later calls",
    ),
    (
        "distlock_job_runs_total",
        "Attempted and skipped runs of scheduled jobs",
    ),
    (
        "distlock_job_last_success_timestamp_seconds",
        "Unix time at which the job's last successful run finished",
    ),
    (
        "distlock_job_failure_timestamp_seconds",
        "Unix time at which the job's latest run failed its final attempt, or 0 if the job is not \
         in the FAILED state",
    ),
    (
        "distlock_job_overdue_timestamp_seconds",
        "Unix time at which the job becomes overdue",
    ),
    (
        "distlock_job_overrun_timestamp_seconds",
        "Unix time after which the current run is considered hung, or 0 if no run is in progress",
    ),
    (
        "distlock_job_unscheduled",
        "1 if an error, such as an unknown time zone, keeps this process from scheduling the job",
    ),
];

/// Describes all metrics to the recorders that are installed now.
///
/// This is called when a lock manager is built. If the exporter is installed later, the metrics
/// have no `HELP` text, and `distlock_held` misses any locks that were acquired earlier.
pub(crate) fn describe() {
    for (name, text) in DESCRIPTIONS {
        recorders::describe(name, text);
    }
}

/// Updates the metrics for one event.
pub(super) fn count(reporter: Reporter<'_>, event: &LockEventKind) {
    let common = &labels(reporter);
    let result = |value| with(reporter, "result", value);
    let count_call = |name, labels: &[Label]| increment_counter(name, labels, 1);

    // The per-lock metrics are updated once for each of the call's keys.
    let locks = u32::try_from(reporter.keys.len()).unwrap_or(u32::MAX);
    let count_locks = |name, labels: &[Label]| increment_counter(name, labels, locks.into());
    let time_locks = |name, time| record_time(name, common, time, reporter.keys.len());

    match *event {
        // These events describe a whole call, so they are counted once, however many keys it has.
        LockEventKind::GaveUp { reason, waited, .. } => {
            search_ended(reporter, reason, waited);
            if reason == "busy" && reporter.context.skips_if_busy {
                count_call("distlock_acquires_skipped_total", common);
            }
        }
        LockEventKind::Cancelled { waited } => search_ended(reporter, "cancelled", waited),
        LockEventKind::Replayed { waited } => search_ended(reporter, "replayed", waited),
        LockEventKind::Nested => {}
        LockEventKind::Dropped {} => count_call("distlock_calls_dropped_total", common),
        LockEventKind::InDoubt { outcome } => count_call("distlock_doubts_total", &result(outcome)),
        LockEventKind::NotSaved { .. } => count_call("distlock_results_unsaved_total", common),

        // If this gauge keeps growing, some functions are hanging and need `max_hold`.
        LockEventKind::Acquired { .. } => increment_gauge("distlock_held", common, locks),
        LockEventKind::Refused { .. } => {
            count_locks("distlock_attempts_failed_total", &result("busy"));
        }
        LockEventKind::Failed { .. } => {
            count_locks("distlock_attempts_failed_total", &result("store"));
        }
        LockEventKind::Renewed { late } => {
            count_locks("distlock_renewals_total", &result("extended"));
            time_locks("distlock_renewal_lateness_seconds", late);
        }
        LockEventKind::RenewalFailed { .. } => {
            count_locks("distlock_renewals_total", &result("failed"));
        }
        LockEventKind::Lost { reason, .. } => {
            let labels = with(reporter, "reason", reason_label(reason));
            count_locks("distlock_losses_total", &labels);
        }
        LockEventKind::Ended { held_for } => {
            time_locks("distlock_held_seconds", held_for);
            decrement_gauge("distlock_held", common, locks);
        }
        LockEventKind::ReleaseFailed { .. } => {
            count_locks("distlock_releases_failed_total", common);
        }
        LockEventKind::Reclaimed { freed } => {
            let labels = result(if freed { "freed" } else { "nothing_there" });
            count_locks("distlock_reclaims_total", &labels);
        }
        LockEventKind::LeftToExpire => {
            count_locks("distlock_reclaims_total", &result("left_to_expire"));
        }
    }
}

/// Records that a call acquired its locks.
pub(super) fn found(reporter: Reporter<'_>, nested: bool) {
    let result = if nested { "nested" } else { "acquired" };
    search_ended(reporter, result, reporter.context.waited());
}

/// Records the outcome of a call's acquisition phase, and how long the phase took.
fn search_ended(reporter: Reporter<'_>, result: &'static str, waited: Duration) {
    let labels = with(reporter, "result", result);
    increment_counter("distlock_acquires_total", &labels, 1);
    record_time("distlock_wait_seconds", &labels, waited, 1);
}

/// Returns the labels that all lock metrics have.
fn labels(reporter: Reporter<'_>) -> [Label; 2] {
    let kind = reporter.kind().unwrap_or("exclusive");
    let function = reporter.context.function.unwrap_or("without attribute");
    [("function", function.into()), ("kind", kind.into())]
}

/// Returns the common labels, plus the label `name` with the given `value`.
fn with(reporter: Reporter<'_>, name: &'static str, value: &'static str) -> [Label; 3] {
    let [function, kind] = labels(reporter);
    [function, kind, (name, value.into())]
}

fn reason_label(reason: LostReason) -> &'static str {
    match reason {
        LostReason::Gone => "gone",
        LostReason::Expired => "expired",
        LostReason::HeldTooLong => "held_too_long",
        LostReason::Shutdown => "shutdown",
        LostReason::Revoked => "revoked",
        LostReason::Forked => "forked",
        LostReason::Released => "released",
    }
}
