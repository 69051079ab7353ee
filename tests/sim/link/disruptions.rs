//! Records which process each fault has affected, and for how long.

use std::sync::Mutex;
use std::time::Duration;

use crate::sim::age;

/// A fault, as one process has experienced it.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) struct Disruption {
    pub(crate) process: usize,
    pub(crate) cause: Cause,
    pub(crate) from: Duration,
    /// When the process has resumed, or the request has been delivered or has timed out.
    pub(crate) until: Duration,
}

#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) enum Cause {
    /// A request or its reply was lost or delayed.
    Network,
    /// The store has rejected a result for this key.
    Rejected(String),
    Frozen,
    /// The application's runtime was blocked, while the watchdog kept running.
    Blocked,
    Crashed,
}

/// The disruptions so far, in the order in which they began.
#[derive(Default)]
pub(crate) struct Disruptions(pub(crate) Mutex<Vec<Disruption>>);

impl Disruptions {
    /// Records a disruption that begins now and lasts for `time`.
    pub(crate) fn begin(&self, process: usize, cause: Cause, time: Duration) {
        let from = age();
        self.0.lock().unwrap().push(Disruption {
            process,
            cause,
            from,
            until: from + time,
        });
    }
}
