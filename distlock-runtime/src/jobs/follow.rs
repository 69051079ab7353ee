//! Reads the outcome of another replica's run once that run has probably finished. The job's state
//! is read only if it can't be inferred from the outcome.

use std::time::Duration;

use super::attempt::MAX_END_DELAY;
use super::job::Job;
use super::plan::{Event, Source, StepResult, retry_pause};
use super::run::{Run, RunId};
use super::schedule::FailedOn;
use super::start::StartKind;
use super::state::{State, Wait};
use super::time::Millis;
use super::turns::{MAX_LOOK_DELAY, Turns};
use super::value::SharedValue;
use crate::base::clock::Time;
use crate::base::erased::boxed;

/// Carries out `Step::Follow`. A job with long runs skips the read, which would come too early.
pub(super) async fn follow(turns: &Turns<'_>, id: RunId, end: Time) -> StepResult {
    if last_run_time(turns.job) < MAX_LOOK_DELAY
        && let ended @ Event::Ended(..) = look_later(turns, id, end).await?
    {
        return Ok(ended);
    }

    turns.job.set_gauges(Wait::ForLock);
    Ok(Event::Held)
}

/// Waits until the run has probably finished, and returns its outcome. Gives up at `end`.
pub(super) async fn look_later(turns: &Turns<'_>, id: RunId, end: Time) -> StepResult {
    let job = turns.job;
    let delay = look_delay(job, id).min(end.remaining() / 2);
    turns.unless_woken(job.sleep(delay)).await?;

    // Limit the wait for a permit, to leave time for taking over the run.
    let patience = (job.last_start(id, StartKind::Repeat).remaining() / 2)
        .clamp(MAX_LOOK_DELAY, turns.idle_patience());
    let Some(_permit) = turns.when_idle(patience, end).await? else {
        return Ok(Event::NoPermit);
    };

    if let Some(run) = boxed(read_outcome(job, id)).await
        && infer_state(job, &run)
    {
        return Ok(Event::Ended(run.into(), Source::State));
    }

    let outcome = |state: &State| {
        // The trigger's announcement may not have reached this replica yet.
        if state.trigger.is_some() {
            job.triggers.wake.send_replace(());
        }
        state.find(id).filter(|run| run.is_over()).cloned()
    };

    // Ignore errors. Without an outcome, the replica falls back to waiting for the run's outer
    // lock, and finds the outcome that way.
    let run = boxed(job.reconcile(outcome)).await.ok().flatten();
    Ok(run.map_or(Event::Held, |run| Event::Ended(run.into(), Source::State)))
}

/// Reads a run's saved outcome, so that the job's state can be inferred from it. Returns `None`
/// without sending a request if the state would have to be read anyway.
async fn read_outcome(job: &Job, id: RunId) -> Option<Run> {
    let may_infer = |state: &State| state.may_infer(&job.schedule, id, Millis::now());
    if !job.state.with_latest(may_infer)? {
        return None;
    }

    let saved = SharedValue::new(&job.locks, &id.key(&job.name), Duration::ZERO).ok()?;
    Some(Run::parse_outcome(id, &saved.read().await.ok()?.value))
}

/// Updates the cached state and the gauges from another replica's run. Returns `false` if the
/// state has to be read instead.
pub(super) fn infer_state(job: &Job, run: &Run) -> bool {
    let is_inferred = job.state.infer(&job.schedule, run);
    if is_inferred {
        job.set_gauges(Wait::None);
    }
    is_inferred
}

/// Returns how long the job's last run took, as far as this replica knows.
fn last_run_time(job: &Job) -> Duration {
    let took = |state: &State| state.last.as_ref()?.took;
    job.state.with_latest(took).flatten().unwrap_or_default()
}

/// Estimates how long another replica needs to finish a run and record its outcome.
fn look_delay(job: &Job, id: RunId) -> Duration {
    let mut delay = last_run_time(job).min(MAX_LOOK_DELAY) * 5 / 4 + MAX_END_DELAY * 3 / 2;

    // If the other replica's attempt fails, this replica should be the first to retry. To
    // notice a failure in time, wait no longer than this replica's backoff.
    if let Some(pause) = retry_pause(&job.schedule, id, FailedOn::OtherReplica) {
        delay = delay.min(pause);
    }

    // Wait no longer than a crashed replica's lease would take to expire, and leave enough time
    // to take over the run.
    let time_to_start = job.last_start(id, StartKind::Repeat).remaining();
    let limit = job.ttl.min(time_to_start / 2);
    delay.min(MAX_LOOK_DELAY).min(limit)
}
