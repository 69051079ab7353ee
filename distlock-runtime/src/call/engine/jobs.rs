//! The state that is shared by a lock manager's scheduled jobs, and outlives any single job.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

use crate::base::sync::Mutex;

#[derive(Default)]
pub(crate) struct Jobs {
    /// Whether `stop_job` has stopped any job. If so, the application might restart a job with a
    /// different schedule, so a changed schedule doesn't imply a new deployment.
    pub(crate) has_stopped_one: AtomicBool,
    /// The function names that don't need a warning about sharing a job's key. These are the
    /// functions of this lock manager's own jobs, and functions in other programs that we have
    /// already warned about.
    pub(crate) known_functions: Mutex<BTreeSet<String>>,
    /// A wait group for jobs that are starting. Each task that `spawn_job` starts holds a receiver
    /// until its first poll returns.
    pub(crate) starting: watch::Sender<()>,
}
