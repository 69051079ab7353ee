//! The job is due every 100 s and has two attempts. Its current due time is 1,000.

use super::Event::{After, Done, Ended, Error, Found, Held, JobIsBusy, NoPermit, Woken};
use super::JobOutcome::{Failed, Skipped, Succeeded};
use super::Step::{
    AwaitRetry, ClockSetBack, FindRun, FinishFirst, Follow, Learn, Leave, Record, Register, Sleep,
    StandBy, Start,
};
use super::*;

const TRIGGER: RunId = RunId::Trigger {
    at: Millis(1_005_000),
    asked: None,
};

const DUE: Goal = scheduled(1_000, 1);
const RETRY: Goal = scheduled(1_000, 2);
const NEXT: Goal = scheduled(1_100, 1);
const TRIGGERED: Goal = triggered(1_100);

const fn scheduled(second: u64, attempt: u32) -> Goal {
    let due = Seconds(second);
    Goal {
        id: RunId::Due { due, attempt },
        cause: Cause::Schedule(Seconds(second + 100)),
        is_elsewhere: false,
    }
}

const fn triggered(end: u64) -> Goal {
    Goal {
        id: TRIGGER,
        cause: Cause::WakeUp(at(end)),
        is_elsewhere: false,
    }
}

fn elsewhere(goal: Goal) -> Goal {
    Goal {
        is_elsewhere: true,
        ..goal
    }
}

/// Converts a wall-clock second to monotonic time. The offset exposes code that mixes up the two.
const fn at(second: u64) -> Time {
    Time::from_nanos((second + 7) * 1_000_000_000)
}

/// Returns a run that ended at 1,008.
fn run(outcome: JobOutcome) -> Run {
    Run {
        start: Some(Millis(1_000_000)),
        took: Some(Duration::from_secs(8)),
        ..Run::new(DUE.id, outcome)
    }
}

fn ended(outcome: JobOutcome, source: Source) -> Event {
    Ended(run(outcome).into(), source)
}

/// Starts with `step`, and checks the step that follows each event. A new era begins at 2,000.
#[track_caller]
fn walk(mut step: Step, path: impl IntoIterator<Item = (Event, u64, Step)>) {
    let schedule = Schedule::every(Duration::from_secs(100)).attempts(2);
    let mut plan = Plan::new(&schedule, Seconds(1_000), 0);
    for (event, second, expected) in path {
        let now = Now {
            wall: Seconds(second).millis(),
            time: at(second),
            era: second / 2_000,
        };
        let row = format!("{step:?} ends with {event:?} at {second}");
        step = plan.next(&step, event, now);
        assert_eq!(step, expected, "{row}");
    }
}

#[test]
fn each_event_leads_to_the_expected_step() {
    let sleep = || Sleep(at(1_100));
    let other = || Box::new(run(Succeeded));
    let (own, state, result) = (Source::OwnRun, Source::State, Source::Result);
    let away = elsewhere(DUE);
    let long_failure = || {
        Box::new(Run {
            took: Some(Duration::from_secs(95)),
            ..run(Failed)
        })
    };

    #[rustfmt::skip]
    let table = [
        (sleep(), Done, 1_099, sleep()),
        (sleep(), Done, 998, sleep()),
        (sleep(), Done, 1_100, Start(NEXT)),
        (sleep(), Done, 1_450, Start(scheduled(1_400, 1))),
        (sleep(), Woken, 1_010, FindRun(at(1_100))),

        (FindRun(at(1_100)), Found(TRIGGER), 1_010, Start(TRIGGERED)),
        (FindRun(at(1_100)), Done, 1_010, sleep()),
        (FindRun(at(1_100)), Error, 1_010, sleep()),

        (Start(DUE), ended(Succeeded, own), 1_010, sleep()),
        (Start(DUE), ended(Skipped, state), 1_010, sleep()),
        (Start(DUE), ended(Succeeded, result), 1_010, Learn(DUE, other())),
        (Start(DUE), ended(Failed, own), 1_010, AwaitRetry(at(1_018))),
        (Start(DUE), ended(Failed, result), 1_010, AwaitRetry(at(1_013))),
        (Start(DUE), ended(Failed, result), 1_050, Start(RETRY)),
        (Start(RETRY), ended(Failed, result), 1_030, Record(run(Failed).into())),
        (Start(DUE), ended(Failed, own), 1_095, Start(RETRY)),
        (Start(DUE), Ended(long_failure(), own), 1_095, AwaitRetry(at(1_100))),
        (Start(DUE), ended(Failed, own), 1_100, Start(NEXT)),
        (Start(RETRY), ended(Failed, own), 1_030, sleep()),
        (Start(DUE), Held, 1_010, Follow(DUE)),
        (Start(DUE), After(other()), 1_010, FinishFirst(DUE, other())),
        (Start(DUE), NoPermit, 1_010, Leave(DUE)),
        (Start(DUE), JobIsBusy, 1_010, Start(DUE)),
        (Start(DUE), Error, 1_010, Start(DUE)),
        (Start(DUE), Error, 1_100, Leave(DUE)),

        (Start(TRIGGERED), ended(Failed, own), 1_010, Leave(TRIGGERED)),
        (Start(TRIGGERED), ended(Succeeded, result), 1_010, Record(other())),
        (Start(TRIGGERED), NoPermit, 1_100, Leave(TRIGGERED)),
        (Start(TRIGGERED), Error, 1_099, Start(TRIGGERED)),
        (Start(TRIGGERED), Error, 1_100, Leave(TRIGGERED)),

        (Follow(DUE), ended(Succeeded, state), 1_010, sleep()),
        (Follow(DUE), ended(Failed, state), 1_010, AwaitRetry(at(1_013))),
        (Follow(DUE), ended(Failed, state), 1_013, Start(RETRY)),
        (Follow(DUE), Held, 1_010, StandBy(away)),
        (Follow(DUE), Held, 1_100, Leave(away)),

        (StandBy(away), ended(Succeeded, own), 1_010, sleep()),
        (StandBy(away), After(other()), 1_010, FinishFirst(away, other())),
        (StandBy(away), Held, 1_010, StandBy(away)),
        (StandBy(away), JobIsBusy, 1_100, Leave(away)),
        (StandBy(away), Error, 1_010, Start(DUE)),

        (FinishFirst(DUE, other()), ended(Failed, own), 1_010, Start(DUE)),
        (FinishFirst(DUE, run(Failed).into()), After(other()), 1_100, FinishFirst(DUE, other())),
        (FinishFirst(DUE, other()), Held, 1_100, Leave(DUE)),
        (FinishFirst(away, other()), Error, 1_010, StandBy(away)),

        (Leave(away), Done, 1_100, Start(NEXT)),
        (Leave(TRIGGERED), Done, 1_010, sleep()),
        (Learn(DUE, other()), Done, 1_010, sleep()),
        (Record(other()), Error, 1_010, sleep()),

        (Register, Done, 1_010, sleep()),
        (Register, Done, 1_105, Sleep(at(1_105))),
    ];
    for (step, event, second, expected) in table {
        walk(step, [(event, second, expected)]);
    }
}

#[test]
fn a_trigger_during_the_backoff_keeps_the_retry() {
    let path = [
        (ended(Failed, Source::OwnRun), 1_008, AwaitRetry(at(1_018))),
        (Woken, 1_011, FindRun(at(1_018))),
        (Found(TRIGGER), 1_011, Start(triggered(1_018))),
        (
            ended(Succeeded, Source::OwnRun),
            1_012,
            Leave(triggered(1_018)),
        ),
        (Done, 1_012, AwaitRetry(at(1_018))),
        (Done, 1_018, Start(RETRY)),
        (ended(Succeeded, Source::OwnRun), 1_021, Sleep(at(1_100))),
    ];
    walk(Start(DUE), path);
}

#[test]
fn the_schedule_continues_after_the_clock_is_set_back() {
    let (from, to) = (Seconds(1_000), Seconds(450));
    let path = [
        (Done, 450, ClockSetBack { from, to }),
        (Done, 450, Sleep(at(500))),
        (Done, 500, Start(scheduled(500, 1))),
    ];
    walk(Sleep(at(1_100)), path);
}

#[test]
fn a_new_era_registers_the_job_once_after_the_due_run() {
    let path = [
        (Done, 2_000, Start(scheduled(2_000, 1))),
        (ended(Succeeded, Source::OwnRun), 2_001, Register),
        (Done, 2_002, Sleep(at(2_100))),
        (Done, 2_062, Sleep(at(2_100))),
    ];
    walk(Sleep(at(1_100)), path);
}
