//! The log events and metrics of scheduled jobs. Times are seconds since 1970.

use tracing::{error, info, warn};

use super::ShownKeys;
use crate::LockError;
use crate::text::OneLine;

/// The outcome of one attempt of a job.
pub(crate) enum Outcome {
    Succeeded { ended: u64 },
    Failed { ended: u64, error: String },
    Skipped,
}

/// Logs and counts the events of one job. Unlike the metrics of locks, these have the key as a
/// label: its cardinality is bounded by the number of jobs.
pub(crate) struct JobLog {
    key: String,
}

#[cfg_attr(not(feature = "metrics"), allow(unused_variables, clippy::unused_self))]
impl JobLog {
    pub(crate) fn new(key: &str, shown: ShownKeys) -> JobLog {
        let log = JobLog {
            key: OneLine(&shown.in_event(key)).to_string(),
        };
        // Register the counters at zero. An alert sees an increase only if the series existed
        // before.
        for result in ["succeeded", "failed", "skipped"] {
            log.count(result, 0);
        }
        log
    }

    pub(crate) fn scheduled(&self, schedule: &str, next_due: Option<&str>) {
        info!(target: "distlock", key = self.key, schedule, next_due, "job is scheduled");
    }

    /// Warns of a mistake that doesn't stop the job.
    pub(crate) fn advise(&self, problem: &str, advice: &str) {
        warn!(target: "distlock", key = self.key, advice, "{problem}");
    }

    pub(crate) fn clock_was_set_back(&self, seconds: u64) {
        let problem = format!(
            "the clock was set back by {seconds} s or more, and the job goes on from the new time"
        );
        self.advise(
            &problem,
            "check the clock; due times whose outcomes are still saved don't run again",
        );
    }

    pub(crate) fn attempt_ended(&self, due: u64, date: &str, attempt: u32, outcome: &Outcome) {
        let key = &self.key;
        match outcome {
            Outcome::Succeeded { .. } => {
                info!(target: "distlock", key, due, date, attempt, "job succeeded");
                self.count("succeeded", 1);
            }
            Outcome::Failed { error, .. } => {
                error!(
                    target: "distlock",
                    key,
                    due,
                    date,
                    attempt,
                    error = %OneLine(error),
                    "job failed"
                );
                self.count("failed", 1);
            }
            Outcome::Skipped => {
                warn!(
                    target: "distlock",
                    key,
                    due,
                    date,
                    attempt,
                    skipped = 1,
                    "job was skipped, because it couldn't start in time, or a later due time has \
                     run"
                );
                self.count("skipped", 1);
            }
        }
    }

    /// Reports that `skipped` due times before the due time `before` had no attempt.
    pub(crate) fn missed(&self, before: u64, date: &str, skipped: usize) {
        if skipped > 0 {
            warn!(
                target: "distlock",
                key = self.key,
                before,
                date,
                skipped,
                "job was skipped, because a run took too long or crashed, or no replica could reach the \
             store"
            );
            self.count("skipped", skipped as u64);
        }
    }

    pub(crate) fn status_not_saved(&self, error: &LockError) {
        warn!(
            target: "distlock",
            key = self.key,
            kind = error.label(),
            "the status of a job could not be saved"
        );
    }

    /// Sets the gauges for the end of the last successful run, and for when the job is overdue.
    pub(crate) fn last_success(&self, ended: Option<u64>, overdue: Option<u64>) {
        #[cfg(feature = "metrics")]
        for (name, time) in [
            ("distlock_job_last_success_timestamp_seconds", ended),
            ("distlock_job_overdue_timestamp_seconds", overdue),
        ] {
            if let Some(time) = time.map(std::time::Duration::from_secs) {
                super::meters::record(|| {
                    metrics::gauge!(name, "key" => self.key.clone()).set(time);
                });
            }
        }
    }

    fn count(&self, result: &'static str, runs: u64) {
        #[cfg(feature = "metrics")]
        super::meters::record(|| {
            let key = self.key.clone();
            metrics::counter!("distlock_job_runs_total", "key" => key, "result" => result)
                .increment(runs);
        });
    }
}
