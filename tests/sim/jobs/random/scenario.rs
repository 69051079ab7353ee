//! What happens to a job in one history, and how that is chosen.

use std::fmt;
use std::time::Duration;

use crate::Schedule;
use crate::sim::jobs::{BEGINNING, MINUTE, SECOND};
use crate::sim::search::choices::Choices;

/// A run that hangs is stopped after this time.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(100);

/// The default `ttl`, which the job's locks use.
pub(super) const TTL: Duration = Duration::from_secs(30);

pub(super) struct Scenario {
    pub(super) replicas: usize,
    pub(super) settings: Settings,
    /// Whether some requests and replies are lost or late.
    pub(super) is_lossy: bool,
    /// How each run works through its items, if the job has any.
    pub(super) batch: Option<Batch>,
    /// What each start of the job's function does. Later starts succeed.
    pub(super) runs: Vec<Work>,
    /// The actions that don't depend on a run, each with its time.
    pub(super) actions: Vec<(Duration, Action)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Settings {
    pub(super) period: Duration,
    pub(super) attempts: u32,
    pub(super) start_within: Option<Duration>,
}

/// A loop that calls a `#[once]` function for each item, and ignores the errors.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Batch {
    /// The loop ends once `is_stopping` returns `true`.
    ChecksLease,
    /// The loop always continues with the next item.
    Continues,
    /// Like `Continues`, but the loop is inside another locked function.
    Nested,
}

/// One call of the job's function.
#[derive(Clone, Default)]
pub(super) struct Work {
    pub(super) time: Duration,
    pub(super) ending: Ending,
    /// The actions that this run sets off, each with its delay after the start.
    pub(super) actions: Vec<(Duration, Action)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Ending {
    #[default]
    Succeeds,
    Fails,
    Panics,
    Hangs,
    /// The run hangs, and a destructor panics when the run is cancelled.
    HangsAndPanics,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// The replica can't reach the store for this time.
    Isolate(Who, Duration),
    /// The replica crashes, and a new one starts after this time.
    Crash(Who, Duration),
    Freeze(Who, Duration),
    /// The replica shuts down with this deadline, and a new one starts.
    Restart(Who, Duration),
    Outage(Duration),
    /// One kind of request fails for this time, while all others work.
    Reject(Request, Duration),
    /// Each replica is replaced with one that has these settings. Both are up for this time.
    Deploy(Settings, Duration),
    /// The job is paused, and resumed after this time.
    Pause(Duration),
    /// The job is paused, and the pause expires after this time.
    PauseFor(Duration),
    Trigger,
    /// The operator redoes the due time that is this many periods before the latest one.
    Redo(u32),
    Revoke,
    /// The job is removed while its replicas still schedule it.
    RemoveJob,
    /// The job is stopped on all replicas and removed, and is deployed again after this time.
    Remove(Duration),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Who {
    /// The replica on which the latest run has started.
    Runner,
    Replica(usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    SaveOutcome,
    WriteState,
    Read,
}

impl Scenario {
    pub(super) fn generate(choices: &mut Choices) -> Scenario {
        let replicas = 1 + choices.below(3);
        let period = seconds(choices, &[300, 1_800]);
        let settings = Settings {
            period,
            attempts: choices.one_of(&[1, 3, 2, 6]),
            start_within: choices.chance(25).then_some(period / 2),
        };
        let is_lossy = choices.chance(15);

        let batches = [Batch::ChecksLease, Batch::Continues, Batch::Nested];
        let batch = choices
            .chance(25)
            .then(|| batches[choices.weighted(&[2, 2, 1])]);

        let generator = Generator {
            replicas,
            settings,
            batch,
        };
        let runs = list(choices, 85, |choices| generator.work(choices));
        let actions = list(choices, 55, |choices| {
            let due = period * choices.one_of(&[1, 2, 3]);
            let offset = seconds(choices, &[10, 0, 9, 11, 40, 150]);
            let time = (due + offset).saturating_sub(Duration::from_secs(10));
            (time, generator.action(choices))
        });

        Scenario {
            replicas,
            settings,
            is_lossy,
            batch,
            runs,
            actions,
        }
    }
}

impl Settings {
    pub(super) fn schedule(self) -> Schedule {
        let schedule = Schedule::every(self.period).attempts(self.attempts);
        match self.start_within {
            Some(time) => schedule.start_within(time),
            None => schedule,
        }
    }

    pub(super) fn is_due(self, time: Duration) -> bool {
        self.since_due(time).is_zero()
    }

    /// Returns the latest due time up to `time`, or zero if that is before the history begins.
    pub(super) fn latest_due(self, time: Duration) -> Duration {
        time.saturating_sub(self.since_due(time))
    }

    pub(super) fn next_due(self, time: Duration) -> Duration {
        time + self.period.saturating_sub(self.since_due(time))
    }

    fn since_due(self, time: Duration) -> Duration {
        Duration::from_nanos_u128((BEGINNING + time).as_nanos() % self.period.as_nanos())
    }

    /// Returns the time at which it is too late to start a run for `due`, or to repeat one.
    pub(super) fn deadline(self, due: Duration, is_repeat: bool) -> Duration {
        match (self.start_within, is_repeat) {
            (Some(limit), true) => due + limit,
            (Some(limit), false) => self.next_due(due).min(due + limit),
            (None, true) => self.next_due(due) + 30 * MINUTE,
            (None, false) => self.next_due(due),
        }
    }

    /// Returns the delay between a failed attempt and the next one on the same replica.
    pub(super) fn delay_after(self, attempt: u32) -> Duration {
        let window = self.period.min(self.start_within.unwrap_or(self.period));
        max_delay(attempt).min(window / (2 * self.attempts))
    }
}

/// Returns the longest delay after a failed attempt, whatever the settings.
pub(super) fn max_delay(attempt: u32) -> Duration {
    10 * SECOND * 2_u32.pow(attempt - 1)
}

/// The choices on which the later ones depend.
struct Generator {
    replicas: usize,
    settings: Settings,
    batch: Option<Batch>,
}

impl Generator {
    fn work(&self, choices: &mut Choices) -> Work {
        use Ending::{Fails, Hangs, HangsAndPanics, Panics, Succeeds};

        let endings = [Succeeds, Fails, Panics, Hangs, HangsAndPanics];
        let ending = endings[choices.weighted(&[25, 60, 5, 6, 4])];
        let time = seconds(choices, &[1, 0, 15, 50]);

        // Most faults matter just before or just after the end of a run.
        let mut actions = list(choices, 30, |choices| {
            let after_end = Duration::from_millis(choices.one_of(&[0, 500, 502, 505, 6_000]));
            let delay = match choices.weighted(&[65, 20, 15]) {
                0 => (time + after_end).saturating_sub(Duration::from_millis(500)),
                1 => Duration::ZERO,
                _ => time + seconds(choices, &[15, 60, 110]),
            };
            (delay, self.action(choices))
        });

        // A shutdown matters most in the middle of a batch.
        if self.batch.is_some() && choices.chance(30) {
            let restart = Action::Restart(Who::Runner, seconds(choices, &[12, 1, 28, 120]));
            actions.push((seconds(choices, &[4, 0, 20, 40]), restart));
        }

        Work {
            time,
            ending,
            actions,
        }
    }

    fn action(&self, choices: &mut Choices) -> Action {
        let who = if choices.chance(35) {
            Who::Replica(choices.below(self.replicas))
        } else {
            Who::Runner
        };
        let time = seconds(choices, &[1, 12, 28, 35, 50, 120, 400]);

        match choices.weighted(&[18, 10, 8, 10, 6, 10, 10, 4, 2, 6, 8, 3, 2, 2]) {
            0 => Action::Isolate(who, time),
            1 => Action::Crash(who, time),
            2 => Action::Freeze(who, time),
            3 => Action::Restart(who, time),
            4 => Action::Outage(time),
            5 => {
                let kinds = [Request::SaveOutcome, Request::WriteState, Request::Read];
                Action::Reject(choices.one_of(&kinds), time)
            }
            6 => Action::Deploy(self.changed_settings(choices), seconds(choices, &[0, 20])),
            7 => Action::Pause(time),
            8 => Action::PauseFor(time),
            9 => Action::Trigger,
            10 => Action::Redo(choices.chance(25).into()),
            11 => Action::Revoke,
            12 => Action::RemoveJob,
            _ => Action::Remove(time),
        }
    }

    fn changed_settings(&self, choices: &mut Choices) -> Settings {
        let mut settings = self.settings;
        match choices.weighted(&[2, 3, 2, 2]) {
            0 => {}
            1 => settings.period = settings.period * 7 / 2,
            2 => settings.period /= 2,
            _ => settings.attempts = choices.one_of(&[1, 4]),
        }
        settings
    }
}

fn seconds(choices: &mut Choices, values: &[u64]) -> Duration {
    Duration::from_secs(choices.one_of(values))
}

/// Generates a list that has another element in `percent` of the cases.
fn list<T>(choices: &mut Choices, percent: u32, element: impl Fn(&mut Choices) -> T) -> Vec<T> {
    let mut list = Vec::new();
    while let (start, true) = (choices.position(), choices.chance(percent)) {
        list.push(element(choices));
        choices.end_element(start);
    }
    list
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} replicas with {:?}", self.replicas, self.settings)?;
        if self.is_lossy {
            writeln!(f, "the network loses and delays some packets")?;
        }
        if let Some(batch) = self.batch {
            writeln!(f, "each run begins with a batch: {batch:?}")?;
        }

        for (number, work) in (1..).zip(&self.runs) {
            writeln!(f, "start {number}: {:?} after {:?}", work.ending, work.time)?;
            for (delay, action) in &work.actions {
                writeln!(f, "    {delay:?} after it starts: {action:?}")?;
            }
        }
        for (time, action) in &self.actions {
            writeln!(f, "at {time:?}: {action:?}")?;
        }
        Ok(())
    }
}
