//! Options for leaders and scheduled jobs. This module defines `Origin`, which distinguishes their
//! calls from the application's, and rejects the options that they don't support.

use std::time::Duration;

#[cfg(feature = "idempotent")]
use super::Mode;
use super::Options;
use crate::LockError;
use crate::types::error::invalid;

/// The default interval at which a lock manager with jobs polls for triggers.
pub(crate) const TRIGGER_POLL: Duration = Duration::from_secs(1);

/// The `wait` that a leader candidate uses. A century is effectively no deadline.
pub(super) const NO_DEADLINE: Duration = Duration::from_hours(100 * 365 * 24);

/// The part of the program that makes a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) enum Origin {
    #[default]
    Application,
    /// `LockRequest::lead`, campaigning for leadership.
    Leader,
    /// A scheduled job, locking the job's own keys.
    Job,
    /// A scheduled job, making the idempotent call that wraps one run.
    JobRun,
    /// A scheduled job or an operator, accessing one of the job's records, such as its state.
    JobRecord,
}

impl Origin {
    /// Returns whether to skip reporting busy locks, long waits and long holds, which are all
    /// normal for leaders and job runs.
    pub(crate) fn is_quiet(self) -> bool {
        matches!(self, Origin::Leader | Origin::JobRun)
    }

    /// Returns whether the call is part of its caller's trace. A job's calls aren't, because some
    /// of them last as long as the job and would keep the caller's span open.
    pub(crate) fn is_traced(self) -> bool {
        matches!(self, Origin::Application | Origin::Leader)
    }

    /// Returns whether the call's key refers to one of distlock's own records.
    pub(crate) fn uses_own_record(self) -> bool {
        matches!(self, Origin::JobRun | Origin::JobRecord)
    }
}

impl Options {
    /// Returns the options for a leader, which waits without a deadline. Rejects `wait` and
    /// `retry`.
    pub(crate) fn leading(self) -> Result<Options, LockError> {
        let option = match (self.wait, self.retry) {
            (Some(_), _) => "wait",
            (_, Some(_)) => "retry",
            _ => {
                return Ok(Options {
                    origin: Origin::Leader,
                    ..self.standby()
                });
            }
        };
        Err(invalid(
            option,
            "`lead` already waits indefinitely for the lock; remove this option",
        ))
    }

    /// Validates the options for a scheduled job, and returns the options that all of the job's
    /// locks share. `max_hold` is returned separately, because it doesn't apply to the locks on the
    /// job's records.
    #[cfg(feature = "idempotent")]
    pub(crate) fn of_job(self) -> Result<(Options, Option<Duration>), LockError> {
        let given = [
            (
                self.wait.is_some(),
                "wait",
                "a job already waits for its lock until the next run is due; use `start_within` to \
                 limit the wait",
            ),
            (
                self.retry.is_some(),
                "retry",
                "jobs don't support this option; to retry a failed run, set `attempts` on the \
                 schedule",
            ),
            (
                self.mode == Some(Mode::Read),
                "mode",
                "a job always uses an exclusive lock so that its runs never overlap; remove `mode`",
            ),
            (
                self.permits.is_some(),
                "permits",
                "a job always uses an exclusive lock so that its runs never overlap; remove \
                 `permits`",
            ),
            (
                self.no_watchdog,
                "watchdog",
                "a job can't disable lock renewal, because a run that takes longer than `ttl` \
                 would be repeated; use `max_hold` to limit the run time instead",
            ),
            (
                self.max_hold == Some(Duration::ZERO),
                "max_hold",
                "the value must be greater than zero; omit `max_hold` for no limit",
            ),
            (
                self.min_hold.is_some(),
                "min_hold",
                "a job already runs only once for each scheduled time; remove `min_hold`",
            ),
        ];
        for (is_given, option, reason) in given {
            if is_given {
                return Err(invalid(option, reason));
            }
        }

        // A job accepts a `max_hold` that is shorter than its ttl, but a lock doesn't. Adjust both
        // values so that they are valid for the job's lock.
        let max_hold = self.max_hold.map(|max_hold| max_hold.max(Options::MIN_TTL));
        let ttl = self.ttl.map(|ttl| ttl.min(max_hold.unwrap_or(ttl)));
        Ok((
            Options {
                ttl,
                max_hold: None,
                ..self
            },
            max_hold,
        ))
    }

    /// Makes the call wait as a standby, which only waits to take over from a leader or a running
    /// job.
    pub(crate) const fn standby(self) -> Options {
        Options {
            is_standby: true,
            ..self
        }
    }

    #[cfg(feature = "idempotent")]
    pub(crate) const fn made_by(self, origin: Origin) -> Options {
        Options { origin, ..self }
    }

    /// Returns the options for calls made by the job whose annotated function is `function`.
    #[cfg(feature = "idempotent")]
    pub(crate) const fn in_job(self, function: &'static str) -> Options {
        Options {
            job: Some(function),
            ..self
        }
    }

    pub(crate) const fn job(&self) -> Option<&'static str> {
        self.job
    }

    /// Returns the options for a call on one of a job's records.
    #[cfg(feature = "idempotent")]
    pub(crate) const fn own_record(self) -> Options {
        self.made_by(Origin::JobRecord)
    }
}
