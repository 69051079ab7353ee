//! Checks the at-most-once calls that a run makes during a shutdown.

use std::time::Duration;

use super::Judge;
use crate::sim::jobs::random::manual::Promise;
use crate::sim::jobs::random::timeline::Kind;
use crate::sim::{age, here};

/// How far a process's clock can drift during a shutdown.
const DRIFT: Duration = Duration::from_millis(10);

impl Judge {
    /// Records that the current process begins to shut down.
    pub(in crate::sim::jobs::random) fn shutting_down(&mut self, deadline: Duration) {
        let process = here().name;
        self.note(format_args!("process {process} shuts down in {deadline:?}"));

        for (kind, delay) in [
            (Kind::Shutdown, Duration::ZERO),
            (Kind::LateShutdown, deadline / 2),
            (Kind::Deadline, deadline),
        ] {
            let span = age() + delay..=Duration::MAX;
            self.timeline.record(kind, Some(process), span);
        }
    }

    /// Checks the start of a `#[once]` function that the job has called directly.
    pub(in crate::sim::jobs::random) fn item_started(&mut self) {
        if self.has_reached(Kind::LateShutdown, age().saturating_sub(DRIFT)) {
            self.broke(Promise::NoLateCalls, "an item has started late");
        }
    }

    /// Checks a `ShuttingDown` error. `is_direct` says that no other locked function made the call.
    pub(in crate::sim::jobs::random) fn item_refused(&mut self, number: usize, is_direct: bool) {
        let stage = if is_direct {
            Kind::LateShutdown
        } else {
            Kind::Deadline
        };
        if !self.has_reached(stage, age() + DRIFT) && self.runs[number].lease.is_held() {
            self.broke(Promise::RunMayFinish, "an item was refused early");
        }
        self.told_to_stop(number);
    }

    pub(in crate::sim::jobs::random) fn told_to_stop(&mut self, number: usize) {
        if !std::mem::replace(&mut self.runs[number].was_told_to_stop, true) {
            self.note(format_args!("start {} is told to stop", number + 1));
        }
    }

    fn has_reached(&self, stage: Kind, time: Duration) -> bool {
        self.timeline.touched(stage, here().name, &(time..=time))
    }
}
