//! The state that is shared by a lock manager's scheduled jobs, and outlives any single job.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

use crate::base::sync::Mutex;

#[derive(Default)]
pub(crate) struct Jobs {
    /// Whether `stop_job` has stopped any job. A changed schedule normally indicates a new
    /// deployment. Once this flag is set, it could also mean that this process restarted the job
    /// with a different schedule.
    pub(crate) has_stopped_one: AtomicBool,
    /// The functions to ignore when warning that another function uses a job's key. The set
    /// contains the names of this lock manager's own job functions, and of functions in other
    /// programs that we have already warned about.
    pub(crate) known_functions: Mutex<BTreeSet<String>>,
    /// A wait group for jobs that are starting. Each task that `spawn_job` starts holds a receiver
    /// until its first poll returns.
    pub(crate) starting: watch::Sender<()>,
}
