//! Records when each replica was up, and when each fault or command affected whom.
//!
//! The judge accepts an excuse only if this record has a matching event at the right time.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::scenario::Settings;
use crate::sim::age;

/// A stretch of time. It is empty if it ends before it starts.
pub(super) type Span = RangeInclusive<Duration>;

#[derive(Default)]
pub(super) struct Timeline {
    replicas: Vec<Replica>,
    events: Vec<Event>,
}

/// A process that schedules the job.
struct Replica {
    process: usize,
    settings: Settings,
    life: Span,
}

struct Event {
    kind: Kind,
    /// The process that is affected, or `None` if all of them are.
    process: Option<usize>,
    span: Span,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    /// A process crashes or is frozen, or the store doesn't serve it.
    Fault,
    Shutdown,
    /// The second half of a shutdown's grace period has begun.
    LateShutdown,
    /// A shutdown's deadline has passed.
    Deadline,
    /// A process has called `stop_job`.
    Stop,
    Pause,
    Revocation,
    Removal,
}

/// An event whose end isn't known yet.
pub(super) struct Ongoing(usize);

impl Timeline {
    pub(super) fn replica_started(&mut self, process: usize, settings: Settings) {
        self.replicas.push(Replica {
            process,
            settings,
            life: age()..=Duration::MAX,
        });
    }

    /// Ends the life of a replica, along with everything that affects only that replica.
    pub(super) fn replica_exited(&mut self, process: usize) {
        let replicas = self.replicas.iter_mut().filter(|it| it.process == process);
        replicas.for_each(|replica| end_now(&mut replica.life));

        let events = self.events.iter_mut();
        let events = events.filter(|it| it.process == Some(process));
        events.for_each(|event| end_now(&mut event.span));
    }

    /// Records an event. It has no effect on a process that has exited.
    pub(super) fn record(&mut self, kind: Kind, process: Option<usize>, span: Span) {
        if process.is_none_or(|process| self.replica(process).life.contains(&age())) {
            self.events.push(Event {
                kind,
                process,
                span,
            });
        }
    }

    /// Records an event that affects the whole job until you [`end`](Self::end) it.
    pub(super) fn begin(&mut self, kind: Kind) -> Ongoing {
        self.record(kind, None, age()..=Duration::MAX);
        Ongoing(self.events.len() - 1)
    }

    pub(super) fn end(&mut self, event: &Ongoing) {
        end_now(&mut self.events[event.0].span);
    }

    /// Returns whether such an event has affected any process during `span`.
    pub(super) fn has(&self, kind: Kind, span: &Span) -> bool {
        self.during(kind, span).next().is_some()
    }

    /// Returns whether such an event has affected `process` during `span`.
    pub(super) fn touched(&self, kind: Kind, process: usize, span: &Span) -> bool {
        self.during(kind, span).any(|it| it.affects(process))
    }

    /// Returns whether such an event has affected all processes during `span`.
    pub(super) fn touched_all(&self, kind: Kind, span: &Span) -> bool {
        self.during(kind, span).any(|it| it.process.is_none())
    }

    fn during(&self, kind: Kind, span: &Span) -> impl Iterator<Item = &Event> {
        let events = self.events.iter();
        events.filter(move |it| it.kind == kind && overlap(&it.span, span))
    }

    pub(super) fn settings_of(&self, process: usize) -> Settings {
        self.replica(process).settings
    }

    /// Returns the settings of the replicas that were up during `span`, oldest replica first.
    pub(super) fn settings_during(&self, span: Span) -> impl Iterator<Item = Settings> {
        let replicas = self.replicas.iter();
        let replicas = replicas.filter(move |it| overlap(&it.life, &span));
        replicas.map(|it| it.settings)
    }

    fn replica(&self, process: usize) -> &Replica {
        let mut replicas = self.replicas.iter();
        replicas.find(|it| it.process == process).unwrap()
    }

    /// Returns the longest time within `span` in which one replica was up, and nothing kept it from
    /// starting a run. `runs` are the times at which the job's function was running.
    pub(super) fn longest_chance(&self, span: &Span, runs: &[Span], obeys_pause: bool) -> Duration {
        let chance = |replica: &Replica| {
            let events = self.events.iter();
            let events = events.filter(|it| obeys_pause || it.kind != Kind::Pause);
            let obstacles = events.filter_map(|it| it.obstacle_for(replica.process));

            let up = intersection(span, &replica.life);
            longest_gap(&up, obstacles.chain(runs.iter().cloned()).collect())
        };
        self.replicas.iter().map(chance).max().unwrap_or_default()
    }
}

impl Event {
    fn affects(&self, process: usize) -> bool {
        self.process.is_none_or(|own| own == process)
    }

    /// Returns the time during which this event can keep `process` from starting a run.
    ///
    /// Another replica's fault matters only when it begins, because that replica may hold a lock
    /// that has to expire.
    fn obstacle_for(&self, process: usize) -> Option<Span> {
        if self.affects(process) {
            return Some(self.span.clone());
        }
        let begin = *self.span.start();
        (self.kind == Kind::Fault).then_some(begin..=begin)
    }
}

pub(super) fn overlap(first: &Span, second: &Span) -> bool {
    !intersection(first, second).is_empty()
}

fn intersection(first: &Span, second: &Span) -> Span {
    *first.start().max(second.start())..=*first.end().min(second.end())
}

fn end_now(span: &mut Span) {
    *span = *span.start()..=age().min(*span.end());
}

/// Returns the longest part of `span` that none of the `obstacles` interrupts.
fn longest_gap(span: &Span, mut obstacles: Vec<Span>) -> Duration {
    obstacles.retain(|obstacle| overlap(obstacle, span));
    obstacles.sort_by_key(|obstacle| *obstacle.start());

    let (mut longest, mut free_since) = (Duration::ZERO, *span.start());
    for obstacle in obstacles {
        longest = longest.max(obstacle.start().saturating_sub(free_since));
        free_since = free_since.max(*obstacle.end());
    }
    longest.max(span.end().saturating_sub(free_since))
}

#[test]
fn overlapping_obstacles_leave_no_gap() {
    let span = |from, until| Duration::from_secs(from)..=Duration::from_secs(until);
    let obstacles = vec![span(50, 55), span(0, 20), span(40, 90), span(200, 300)];
    assert_eq!(longest_gap(&span(10, 100), obstacles).as_secs(), 20);
}
