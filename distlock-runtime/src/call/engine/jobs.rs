//! The state that the scheduled jobs of one lock manager share, and that outlives each of them.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;

use crate::base::sync::Mutex;

#[derive(Default)]
pub(crate) struct Jobs {
    /// Whether `stop_job` has stopped a job, so that a new schedule may arrive without a deployment.
    pub(crate) has_stopped_one: AtomicBool,
    /// The functions of this lock manager's jobs, and those of other programs that it has warned about.
    pub(crate) known_functions: Mutex<BTreeSet<String>>,
    /// A wait group: each task of `spawn_job` holds a receiver until its first poll has ended.
    pub(crate) starting: watch::Sender<()>,
}
