//! Scheduled jobs: a distributed cron, built on locks and idempotent calls.
//!
//! There is no leader and no scheduler process. Every replica runs the same loop (`replica`), and
//! the replicas coordinate through these keys:
//!
//! | Key | Use |
//! |---|---|
//! | `<job>@<due>`, `<job>@<due>/<n>` | The idempotent call of the first, or the n-th, attempt at a due time. Its saved result is the attempt's outcome. A triggered run has its time in milliseconds in place of `<due>` |
//! | `<job>` | The job's lock, held around each run |
//! | `<job>@status` | The job's state (`state`): its schedules, the run in progress, a trigger, a pause and the history |
//! | `<job>%distlock.job` | The entry in the list of jobs |
//! | `jobs%distlock.triggers` | The jobs that an operator has changed lately (`triggers`) |
//!
//! A run takes six requests. It acquires and releases two locks, and writes the state at its start
//! and at its end. If another replica had the last run, it reads the state first.
//! Each further replica adds two requests, or three after a failure (`outcome`). The jobs of a lock manager take turns
//! for these requests (`limiter`).
//!
//! # Invariants
//!
//! - An attempt has one outcome, because only the holder of its lock can save a result. A crash
//!   saves nothing, so another replica takes over, and the job's function may start again.
//! - Runs exclude each other by the job's lock. Like any lease, that can't stop a run that blocks
//!   its thread after it has lost the lock.
//! - A run that has started ends, or is reported as skipped, before another one starts (`start`).
//! - No run starts after a run with a later due time, unless a clock was wrong and has been
//!   corrected (`job::order`).

mod request;
mod schedule;
#[cfg(feature = "cron")]
mod cron;
mod time;
mod job;
mod replica;
mod outcome;
mod limiter;
mod attempt;
mod start;
mod state;
mod run;
mod value;
mod triggers;
mod stop;
mod per_manager;

// The API page of `LockManager` lists the methods in the order of these lines.
mod running;
mod status;
mod operator;

use std::time::SystemTime;

pub use self::operator::TriggeredRun;
pub(crate) use self::operator::note_revocation;
pub use self::run::JobOutcome;
pub use self::schedule::Schedule;
pub use self::state::JobProblem;
pub use self::status::{JobPause, JobRunStatus, JobStatus};
use crate::Lease;

/// Describes one run of a scheduled job.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobRun {
    /// When the run was due. It is the same on every replica and in every attempt, so take the
    /// period of the work from it. A triggered run is due at the time of its trigger, unless it
    /// [redoes a period](crate::LockManager::trigger_job_for).
    pub due: SystemTime,
    /// The number of the attempt, from 1. A run that is repeated after a crash keeps its number.
    pub attempt: u32,
    /// Whether an operator has [triggered](crate::LockManager::trigger_job) the run.
    pub is_triggered: bool,
    /// The lease of the job's lock.
    pub lease: Lease,
}
