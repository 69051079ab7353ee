//! Finds the faults that can excuse a broken promise.
//!
//! A fault only counts for the process that has experienced it, and only while its effect lasts. For
//! example, an outage excuses nothing in a process that sent no request during that outage.

use std::sync::Arc;
use std::time::Duration;

use super::users::{GRACE, User, UserRecord};
use super::{Judge, at_most};
use crate::sim::link::disruptions::{Cause, Disruption};
use crate::sim::programs::program::Fault;
use crate::sim::search::manual::Excuse;
use crate::sim::{Process, age, here};

/// How long a process may need to return to normal after a fault. Its circuit breaker has to close,
/// finished calls save their results first, and failed requests are retried after a pause.
const AFTERMATH: Duration = Duration::from_millis(1_500);

#[derive(Default)]
pub(super) struct Processes {
    running: Vec<Arc<Process>>,
    /// When the judge last looked for crashes.
    checked: Duration,
    /// The processes that have begun to shut down.
    closing: Vec<usize>,
}

/// # Record faults
impl Judge {
    pub(in crate::sim::programs) fn process_started(&mut self, process: &Arc<Process>) {
        self.processes.running.push(process.clone());
    }

    /// Records the pauses. The simulated store records the faults that affect requests.
    pub(in crate::sim::programs) fn injected(&mut self, fault: Fault) {
        self.note(format_args!("{fault:?}"));
        let disruptions = &self.server.disruptions;
        match fault {
            Fault::Freeze { process, time } => disruptions.begin(process, Cause::Frozen, time),
            Fault::BlockRuntime { process, time } => {
                disruptions.begin(process, Cause::Blocked, time);
            }
            _ => {}
        }
    }

    /// Records the crashes since the previous event. A process can't report its own crash.
    pub(in crate::sim::programs) fn notice_crashes(&mut self) {
        if self.is_over {
            return;
        }

        let until = age();
        let from = std::mem::replace(&mut self.processes.checked, until);
        for process in self.processes.running.extract_if(.., |it| it.is_stopped()) {
            self.server.disruptions.0.lock().unwrap().push(Disruption {
                process: process.name,
                cause: Cause::Crashed,
                from,
                until,
            });
        }
    }

    pub(in crate::sim::programs) fn shutdown_began(&mut self) {
        self.note(format_args!("a shutdown begins"));
        self.processes.closing.push(here().name);
    }

    pub(in crate::sim::programs) fn is_closing(&self, process: usize) -> bool {
        self.processes.closing.contains(&process)
    }
}

/// # The faults of a process
impl Judge {
    /// Returns the excuse of a fault that has affected `process` since `time`. For a fault of the
    /// network or the store, that is `of_store`.
    pub(super) fn fault(&self, process: usize, time: Duration, of_store: Excuse) -> (Excuse, bool) {
        match self.disruptions(process, time).last().map(|it| &it.cause) {
            Some(Cause::Frozen) => (Excuse::Paused, true),
            Some(Cause::Blocked) => (Excuse::Stalled, true),
            other => (of_store, other.is_some()),
        }
    }

    pub(super) fn was_paused(&self, process: usize, time: Duration) -> bool {
        let is_pause = |it: &Disruption| matches!(it.cause, Cause::Frozen | Cause::Blocked);
        self.disruptions(process, time).iter().any(is_pause)
    }

    /// Returns whether `process` may have been unable to reach the store since `time`.
    pub(super) fn was_cut_off(&self, process: usize, time: Duration) -> bool {
        let cuts_off = |it: &Disruption| matches!(it.cause, Cause::Frozen | Cause::Network);
        self.disruptions(process, time).iter().any(cuts_off)
    }

    /// Returns by how much faults can have delayed `process` since `time`.
    pub(super) fn delay(&self, process: usize, time: Duration) -> Duration {
        let length = |it: &Disruption| it.until.saturating_sub(it.from) + AFTERMATH;
        self.disruptions(process, time).iter().map(length).sum()
    }

    pub(super) fn had_rejected_result(&self, key: &str) -> bool {
        let all = self.server.disruptions.0.lock().unwrap();
        (all.iter()).any(|it| matches!(&it.cause, Cause::Rejected(own) if own == key))
    }

    fn disruptions(&self, process: usize, time: Duration) -> Vec<Disruption> {
        let all = self.server.disruptions.0.lock().unwrap();
        let is_relevant = |it: &&Disruption| it.process == process && it.until + AFTERMATH >= time;
        all.iter().filter(is_relevant).cloned().collect()
    }
}

/// # The faults of a user
impl Judge {
    pub(super) fn was_disrupted(&self, user: User) -> bool {
        self.disrupted_until(user).is_some()
    }

    /// Returns until when the requests of `user` can take effect, if a fault has affected it.
    pub(super) fn disrupted_until(&self, user: User) -> Option<Duration> {
        Some(self.last_request(self.user(user))? + AFTERMATH)
    }

    /// Returns until when a fault can have left the locks of `user` behind.
    pub(super) fn abandoned_until(&self, user: &UserRecord) -> Option<Duration> {
        Some(self.last_request(user)? + at_most(user.ttl) + AFTERMATH)
    }

    /// Returns the end of `user` or of its last fault, whichever is later, if it had a fault.
    ///
    /// A failed save or release is retried for as long as its lock lasts, and so is exposed to
    /// further faults.
    fn last_request(&self, user: &UserRecord) -> Option<Duration> {
        let kept = user.needs.iter().filter_map(|it| it.kept_until);
        let end = kept.fold(user.end(), Duration::max);

        let mut last: Option<Duration> = None;
        for disruption in self.disruptions(user.process, user.began) {
            let exposed_until = last.map_or(end + GRACE, |last| last + user.ttl + AFTERMATH);
            if disruption.from <= exposed_until {
                last = last.max(Some(disruption.until.max(end)));
            }
        }
        last
    }
}
