//! The state that is shared by a lock manager's scheduled jobs, and outlives any single job.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

use crate::base::sync::Mutex;

#[derive(Default)]
pub(crate) struct Jobs {
    /// Whether `stop_job` has stopped a job. If so, a schedule may change without a deployment.
    pub(crate) has_stopped_one: AtomicBool,
    /// The functions of this lock manager's jobs, plus any functions in other programs that it has
    /// warned about.
    pub(crate) known_functions: Mutex<BTreeSet<String>>,
    /// A wait group. Each task that `spawn_job` starts holds a receiver until its first poll
    /// returns.
    pub(crate) starting: watch::Sender<()>,
}
