//! Adds a job to the store when a replica starts, and withdraws it after `stop_job`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join;

use super::job::Job;
use super::limiter::Priority;
use super::state::{State, era};
use super::time::{Millis, Seconds};
use super::turns::Turns;
use crate::LockError;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::Purpose;
use crate::request::Identity;

/// How often a replica that runs a job checks that the job is still on the list of jobs.
const LISTING_INTERVAL: Duration = Duration::from_secs(3_600);

/// Adds this replica's schedule to the state, retrying after store errors.
///
/// Returns the time from which to search for the first due time. This is normally the replica's
/// start time. To catch up on a missed run, it is one second before that run was due.
pub(super) async fn register(turns: &Turns<'_>) -> Result<Seconds, LockError> {
    let (job, start) = (turns.job, Seconds::now());
    loop {
        match try_to_register(turns, start).await {
            Ok(missed) => return Ok(missed.map_or(start, Seconds::before)),
            Err(error) => job.back_off(error).await?,
        }
    }
}

/// Saves the schedule and adds the job to the list of jobs. Returns the missed due time to
/// catch up on, if any.
async fn try_to_register(turns: &Turns<'_>, start: Seconds) -> Result<Option<Seconds>, LockError> {
    let job = turns.job;
    let _permit = turns.for_registration(start).await?;

    // Check that none of the keys to lock is used for a job's state or outcomes. Each run
    // checks this too, but the first run may be a long way off.
    let own_lock = job.own_lock().prepare(Identity::default())?.acquisition;
    let (engine, request) = (&job.locks.engine, &own_lock.request);
    boxed(engine.ensure_not_reserved(request)).await?;

    // Make `stop_job` wait until the job has been both registered and added to the list of
    // jobs, so that a later `remove_job` finds the list entry and removes it.
    let _in_flight = job.stop.begin_change();
    job.stop.ensure_not_stopped()?;

    let trigger_poll = engine.defaults.trigger_poll;
    let mut was_removed = false;
    let add_schedule = |state: &mut State| {
        job.stop.ensure_not_stopped()?;
        was_removed = state.is_removed();
        if engine.jobs.has_stopped_one.load(Ordering::SeqCst) {
            state.retire_if_replaced(&job.schedule, start);
        }

        state.register(&job.schedule, start, era(), trigger_poll);
        state.function = Some(job.function.clone());
        let missed = state.missed_due_time(&job.schedule, start);
        Ok((missed, state.started, state.next_in_line().is_some()))
    };
    let list = async {
        // The limiter needs timings of state writes before it can raise its limit. Adding the
        // job to the list takes only one or two requests, so report it as a state write.
        let begin = Time::now();
        job.list().await?;
        job.limiter.observe(begin.age());
        Ok::<_, LockError>(())
    };

    let (changed, listed) = join(job.change(Purpose::Progress, add_schedule), list).await;
    let (missed, started, has_work) = changed?;
    listed?;

    // List the job again, because the process that removed it may have deleted the entry just
    // after `list` saw it.
    if was_removed {
        boxed(job.list()).await?;
    }

    job.track_run(started, Seconds::now());
    if has_work {
        job.triggers.wake.send_replace(());
    }
    Ok(missed)
}

/// Logs the schedule with its first due time after `after`, or that the job is paused.
pub(super) fn log_start(job: &Job, after: Seconds) {
    let schedule = &job.schedule;
    let current_pause = |state: &State| state.pause_at(Millis::now()).cloned();
    let pause = job.state.with_latest(current_pause).flatten();

    let first = match &pause {
        Some(pause) => pause.until.and_then(|until| schedule.next(until.seconds())),
        None => schedule.next(after),
    };
    let first = first.map(|next| schedule.date(schedule.latest(next, Seconds::now())));
    job.log.scheduled(&schedule.to_string(), first.as_deref());

    if let Some(pause) = pause {
        job.log.starts_paused(&pause.owner);
    }
}

/// Periodically adds the job to the list of jobs again, in case an operator removed it.
pub(super) async fn keep_listed(job: &Job, patience: Duration) {
    let is_due = job.listed.lock().age() >= LISTING_INTERVAL;
    if is_due && !job.locks.engine.is_closing() && !job.stop.is_stopped() {
        let _permit = job.limiter.enter_soon(Priority::Idle, patience).await;
        if let Err(error) = boxed(job.list()).await {
            job.log.state_not_saved(&error);
        }
    }
}

/// Finishes removing a stopped job on which `remove_job` was called. A replica that was still
/// scheduling the job may have restored its state since that call.
pub(super) async fn remove_if_forgotten(job: &Job) -> Result<(), LockError> {
    let has_registered = job.state.with_latest(|_| ()).is_some();
    if has_registered && job.reconcile(State::is_forgotten).await? {
        job.locks.publish_removal(&job.name).await;
    }
    Ok(())
}
