//! Chooses the priority with which each of a job's steps waits for a permit (see `limiter`).

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::watch;

use super::job::Job;
use super::limiter::{Permit, Priority};
use super::plan::{Event, StepResult};
use super::run::{RunId, SkipReason};
use super::start::StartKind;
use super::state::State;
use super::time::Seconds;
use crate::LockError;
use crate::base::clock::Time;

/// The maximum delay before a replica first checks on another replica's run. If a shutdown
/// interrupts the run during this delay, the run isn't taken over until that check.
pub(super) const MAX_LOOK_DELAY: Duration = Duration::from_secs(5);

/// How long a registration yields to all other steps, in seconds. Without a limit, it would never
/// get a turn under constant overload. Each job picks a random time in this range, so that the jobs
/// don't all register at once.
const REGISTRATION_PATIENCE: Range<u64> = 60..600;

/// A permit, or `None` if none became available in time. Fails if the job has to stop.
type Turn = Result<Option<Permit>, LockError>;

/// Acquires the limiter's permits for a job, and tracks the state that determines their priority.
pub(super) struct Turns<'a> {
    pub(super) job: &'a Job,
    /// The last due time for which the job received a permit in time to start.
    pub(super) last_turn: Seconds,
    /// The loop's wake-ups. Only `Step::FindRun` marks them as seen.
    pub(super) wake_ups: watch::Receiver<()>,
}

impl Turns<'_> {
    /// Waits for a permit to register the job, letting all other steps go first for a few minutes,
    /// or until the job's next due time.
    pub(super) async fn for_registration(&self, start: Seconds) -> Turn {
        let patience = Duration::from_secs(fastrand::u64(REGISTRATION_PATIENCE));
        let patience = patience.min(self.job.next_due(start).remaining());
        if let Some(permit) = self.enter(Priority::Registration, patience).await? {
            return Ok(Some(permit));
        }

        // Among jobs that have waited equally long, let the registered ones go first, because they
        // can start immediately.
        self.enter(self.due(true, u32::MAX), Duration::MAX).await
    }

    /// Waits up to `time` for the permit to start a run.
    pub(super) async fn for_start(&self, id: RunId, time: Duration) -> Turn {
        if id.is_trigger() {
            return self.enter_fixed(Priority::Urgent, time).await;
        }

        let (job, deadline) = (self.job, Time::after(time));
        let owner = |state: &State| state.last.as_ref()?.owner.clone();
        let owner = job.state.with_latest(owner).flatten();
        let is_foreign = owner.is_none_or(|owner| owner != job.locks.engine.owner);
        let priority = self.due(is_foreign, fastrand::u32(..));

        let in_time = job.last_start(id, StartKind::First).remaining().min(time);
        if !in_time.is_zero() {
            if let Some(permit) = self.enter(priority, in_time).await? {
                return Ok(Some(permit));
            }
            job.limiter.warn_of_overload(&job.log);
        }

        // It is too late to start, so the permit is only needed to record a skip. If no permit is
        // available before the next due time, the next run records the skip.
        self.when_idle(self.idle_patience(), deadline).await
    }

    fn due(&self, is_foreign: bool, draw: u32) -> Priority {
        Priority::Due {
            last_turn: self.last_turn,
            is_foreign,
            draw,
        }
    }

    /// Records that this job has had its turn, so that other jobs go first at the next due time.
    ///
    /// The turn isn't recorded if the job couldn't use it. On a slow store, the jobs at the back of
    /// the queue receive their permits too late to start. Recording those turns would leave the
    /// same jobs at the back in every period.
    pub(super) fn count(&mut self, id: RunId, event: &StepResult) {
        let was_in_time = match event {
            Ok(Event::Ended(run, _)) => !run.was_skipped_for(SkipReason::TooLate),
            Ok(event) => matches!(event, Event::Held | Event::After(_)),
            // A permanent error uses up the job's turn, because going earlier wouldn't have helped.
            Err(error) => !error.is_transient(),
        };

        if was_in_time && let Some(due) = id.due_time() {
            self.last_turn = due;
        }
    }

    /// Waits for a permit, letting runs that are starting or ending go first. Raises the priority
    /// to `Urgent` after `patience`. Returns `None` if `deadline` passes first.
    pub(super) async fn when_idle(&self, patience: Duration, deadline: Time) -> Turn {
        let mut permit = None;
        for priority in [Priority::Idle, Priority::Urgent] {
            let time = deadline.remaining().min(patience);
            if permit.is_none() && !time.is_zero() {
                permit = self.enter(priority, time).await?;
            }
        }
        Ok(permit)
    }

    /// Returns how long a low-priority step, such as checking on another replica's run, lets other
    /// steps go first. The delay is acceptable even if that replica has crashed, because its lease
    /// takes about as long to expire.
    pub(super) fn idle_patience(&self) -> Duration {
        self.job.ttl.max(MAX_LOOK_DELAY)
    }

    /// Waits for a permit. A wake-up raises the priority, because a triggered run may be waiting
    /// for this step to finish.
    async fn enter(&self, priority: Priority, time: Duration) -> Turn {
        let end = Time::after(time);
        match self.unless_woken(self.enter_fixed(priority, time)).await? {
            Some(permit) => Ok(permit),
            None => self.enter_fixed(Priority::Woken, end.remaining()).await,
        }
    }

    /// Waits for a permit at a fixed priority, ignoring wake-ups.
    pub(super) async fn enter_fixed(&self, priority: Priority, time: Duration) -> Turn {
        let permit = self.job.limiter.enter(priority, time);
        self.job.stop.unless_stopped(permit).await
    }

    /// Awaits `wait`, or returns `None` as soon as a wake-up is pending. The wake-up stays pending.
    pub(super) async fn unless_woken<T>(
        &self,
        wait: impl Future<Output = Result<T, LockError>>,
    ) -> Result<Option<T>, LockError> {
        match select(pin!(wait), pin!(self.wake_ups.clone().changed())).await {
            Either::Left((output, _)) => output.map(Some),
            Either::Right(_) => Ok(None),
        }
    }
}
