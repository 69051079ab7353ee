//! The operator commands for a job: trigger, pause, resume and remove. Each command is a single
//! change to the job's state.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::JobRunStatus;
use super::run::{JobOutcome, Run, RunId, SkipReason};
use super::state::{State, StateRecord, Wait};
use super::status::PATIENCE;
use super::time::{Millis, Seconds};
use super::triggers::Announcements;
use crate::base::clock::Time;
use crate::call::Purpose;
use crate::events::JobLog;
use crate::store::{Holder, HolderKind, StoreError};
use crate::types::error::{BusyHints, HolderHint, RetryPause, invalid};
use crate::types::options::{Options, TRIGGER_POLL};
use crate::{LockError, LockManager};

/// How long the sender of a trigger waits for a replica to start the run while the job is idle. The
/// timeout is extended if the replicas poll less often than the default.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum interval at which the process that sent a trigger polls the job's state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The point at which the process that sent a trigger stops polling its run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FollowUntil {
    /// The run has started, or is queued behind another run.
    Accepted,
    /// The run is over.
    Over,
}

/// A handle to a run that [`LockManager::trigger_job`] has started or queued.
///
/// Dropping the handle doesn't stop the run.
#[derive(Clone, Debug)]
pub struct TriggeredRun {
    locks: LockManager,
    key: String,
    id: RunId,
    status: JobRunStatus,
}

/// # Trigger, pause, resume and remove jobs
impl LockManager {
    /// Triggers an extra run of the [scheduled job](crate::LockRequest::schedule) with the given
    /// key.
    ///
    /// The run takes place on one of the job's replicas. This method returns once the run has
    /// started, which takes about a second.
    ///
    /// A triggered run has only one attempt, and doesn't affect the job's due times. It runs even
    /// if the job is paused.
    ///
    /// If another run is in progress, this method returns immediately. The triggered run is
    /// [queued](JobOutcome::Queued), and starts when the other run finishes. It also queues behind
    /// any other holder of the job's lock, and behind a run that was due before the trigger.
    ///
    /// If you trigger the job again before the run starts, the triggers share that run. The run is
    /// skipped if it hasn't started an hour after the first trigger.
    ///
    /// If the run is interrupted, it can be repeated for up to an hour after the trigger. It isn't
    /// repeated if it was revoked, or if the job has been paused since the trigger.
    ///
    /// # Errors
    ///
    /// - [`LockError::UnknownJob`] if no process has scheduled the job.
    /// - [`LockError::NoReplica`] if no replica starts the run within 10 seconds. The timeout is
    ///   longer if the replicas [poll](crate::LockManagerBuilder::trigger_poll) less often than the
    ///   default.
    /// - [`LockError::Busy`] if a run that [redoes a period](Self::trigger_job_for) is queued.
    /// - [`LockError::Store`] if the store is unreachable or rejects the request. The run may still
    ///   start, just as if you had dropped the future.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the run may still start, either within a minute or after the run in
    /// progress has finished.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{JobOutcome, LockError, LockManager, Schedule};
    /// use std::time::{Duration, SystemTime, UNIX_EPOCH};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let yearly = Schedule::every(Duration::from_secs(365 * 86_400));
    /// tokio::spawn(locks.lock("report").schedule(yearly, |_| async { Ok::<_, LockError>(()) }));
    /// # while locks.job_status("report").await?.is_none() { tokio::task::yield_now().await }
    ///
    /// let run = locks.trigger_job("report").await?.wait().await?;
    /// assert_eq!(run.outcome, JobOutcome::Succeeded);
    /// # Ok(()) }
    /// ```
    pub async fn trigger_job(&self, key: impl Into<String>) -> Result<TriggeredRun, LockError> {
        let (at, asked) = (Millis::now(), None);
        self.trigger(key.into(), RunId::Trigger { at, asked }).await
    }

    /// Runs a job again for a past due time, to redo a period that failed or was skipped.
    ///
    /// This method is like [`trigger_job`](Self::trigger_job), except that the run's due time is
    /// `due`. The job runs even if it has already succeeded for that due time.
    ///
    /// # Errors
    ///
    /// Returns the same errors as `trigger_job`, and also:
    ///
    /// - [`LockError::InvalidOption`] if `due` isn't one of the job's past due times.
    /// - [`LockError::Busy`] if another triggered run is queued. A job can queue only one.
    ///
    /// # Cancel safety
    ///
    /// As with `trigger_job`, the run may still start if you drop the future.
    pub async fn trigger_job_for(
        &self,
        key: impl Into<String>,
        due: SystemTime,
    ) -> Result<TriggeredRun, LockError> {
        let key = key.into();
        let due = due.duration_since(UNIX_EPOCH).unwrap_or_default();
        let check = |state: &mut State| check_due_time(state, due);
        let due = self.change_job(&key, check).await??;

        // Pick a run ID that hasn't been used. If the same period were redone twice under one ID,
        // the second run would replay the saved outcome of the first instead of running.
        let id = loop {
            let at = Millis(due.millis().0 + fastrand::u64(1..1_000));
            let asked = Some(Millis::now());
            let id = RunId::Trigger { at, asked };
            let is_known = self.change_job(&key, |state| state.find(id).is_some());
            if !is_known.await? && self.status(id.key(&key)).await?.result.is_none() {
                break id;
            }
        };

        self.trigger(key, id).await
    }

    async fn trigger(&self, key: String, own: RunId) -> Result<TriggeredRun, LockError> {
        let add = |state: &mut State| state.add_trigger(&self.engine.owner, own);
        let Run { id, owner, .. } = self.change_job(&key, add).await?;

        // If a run was already queued, this trigger can share it only if both ask for the same
        // period.
        if id.redone() != own.redone() {
            let owner = owner.unwrap_or_default();
            return Err(LockError::Busy {
                key,
                holder: format!("a triggered run of {owner}{}", HolderKind::Waiter.suffix()),
                remaining: Duration::ZERO,
                attempts: 1,
                waited: Duration::ZERO,
                held: Box::default(),
                pause: RetryPause::MIN,
                hints: BusyHints {
                    holder: HolderHint::Waiter,
                    ..BusyHints::default()
                },
            });
        }

        if let Err(error) = Announcements::of(self).announce(&key, PATIENCE).await {
            // Withdraw only our own trigger. If this call joined an earlier trigger, leave it
            // queued.
            let withdraw = |state: &mut State| {
                state.withdraw_trigger(own, SkipReason::NotAnnounced, Seconds::now());
            };
            // If the withdrawal also fails, the triggered run will eventually start or expire.
            let _ = self.change_job(&key, withdraw).await;
            return Err(error);
        }

        Ok(TriggeredRun {
            status: self.follow(&key, id, FollowUntil::Accepted).await?,
            locks: self.clone(),
            key,
            id,
        })
    }

    /// Pauses the [scheduled job](crate::LockRequest::schedule) with the given key.
    ///
    /// The pause lasts for `time`, which can be up to 365 days. If `time` is `None`, it lasts until
    /// you call [`resume_job`](Self::resume_job). Pausing a job that is already paused replaces the
    /// end time of the pause.
    ///
    /// A run that is in progress can finish. Scheduled runs, retries of failed runs and repeats of
    /// interrupted runs are skipped, and the job never catches up on them. You can still
    /// [trigger](Self::trigger_job) the job.
    ///
    /// The pause is saved in the store, so it survives deployments.
    ///
    /// # Errors
    ///
    /// - [`LockError::UnknownJob`] if no process has scheduled the job.
    /// - [`LockError::InvalidOption`] if `time` is zero or too long.
    /// - [`LockError::Store`] if the store is unreachable or rejects the request.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the job may or may not be paused.
    pub async fn pause_job(
        &self,
        key: impl Into<String>,
        time: Option<Duration>,
    ) -> Result<(), LockError> {
        if let Some(time) = time.filter(|time| time.is_zero() || *time > Options::MAX_KEEP) {
            let reason =
                format!("a pause must be longer than zero and at most 365 days, found {time:?}");
            return Err(invalid("time", reason));
        }

        let pause = |state: &mut State| {
            let now = Millis::now();
            state.begin_pause(&self.engine.owner, now, time.map(|time| now + time));
        };
        self.change_and_announce(&key.into(), pause).await
    }

    /// Resumes a [paused](Self::pause_job) job, which then runs at its next due time.
    ///
    /// Returns `true` if the job was paused.
    ///
    /// # Errors
    ///
    /// - [`LockError::UnknownJob`] if no process has scheduled the job.
    /// - [`LockError::Store`] if the store is unreachable or rejects the request.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the job may or may not be resumed.
    pub async fn resume_job(&self, key: impl Into<String>) -> Result<bool, LockError> {
        let resume = |state: &mut State| state.end_pause(Millis::now());
        self.change_and_announce(&key.into(), resume).await
    }

    /// Removes the [scheduled job](crate::LockRequest::schedule) with the given key from the store,
    /// so that it is no longer [listed](Self::jobs) or reported as overdue.
    ///
    /// Returns `true` if there was such a job.
    ///
    /// Call [`stop_job`](Self::stop_job) on every replica too. A replica that still schedules the
    /// job keeps running it, and adds it back until that replica stops the job.
    ///
    /// If you deploy the job again, it doesn't catch up on missed runs. A paused job stays paused.
    /// If a run from before the removal is still in progress, a trigger may be skipped instead of
    /// waiting for it.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidKey`] if the key is empty or too long.
    /// - [`LockError::DifferentRequest`] if something else has overwritten the job's state.
    /// - [`LockError::Store`] if the store is unreachable or rejects the request.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the job may or may not be removed.
    #[doc(alias("delete_job", "forget_job"))]
    pub async fn remove_job(&self, key: impl Into<String>) -> Result<bool, LockError> {
        let key = self.engine.key(key.into())?;
        let key = key.as_str();
        self.engine.ensure_open()?;
        self.engine.migrated().await?;

        // The state and history expire after 24 hours, or after a year if the job is paused.
        match self.change_job(key, State::unregister).await {
            Err(LockError::UnknownJob { .. }) => return Ok(false),
            removed => removed?,
        }

        self.publish_removal(key).await;
        Ok(true)
    }

    /// Deletes a removed job from the list of jobs, clears its alerts, and notifies any replicas
    /// that are still scheduling it.
    ///
    /// Errors are safe to ignore. `jobs` skips a leftover list entry, and a replica checks the
    /// job's state and list entry when it runs the job.
    pub(super) async fn publish_removal(&self, key: &str) {
        JobLog::new(None, key, self.engine.shown_keys).end_alerts();

        if let Ok(record) = StateRecord::new(self, key, PATIENCE) {
            let _ = record.unlist().await;
        }
        let _ = Announcements::of(self).announce(key, PATIENCE).await;
    }

    /// Changes a job's state, and tells its replicas to read the new state. Replicas that know
    /// about a pause don't raise alerts during it, and can restore the pause if the store loses it.
    async fn change_and_announce<T: Send>(
        &self,
        key: &str,
        change: impl Fn(&mut State) -> T + Sync,
    ) -> Result<T, LockError> {
        let output = self.change_job(key, change).await?;
        // If the announcement fails, the replicas still see the change at the next due time.
        let _ = Announcements::of(self).announce(key, PATIENCE).await;
        Ok(output)
    }

    /// Changes the state of a job that a process has scheduled.
    async fn change_job<T: Send>(
        &self,
        key: &str,
        change: impl Fn(&mut State) -> T + Sync,
    ) -> Result<T, LockError> {
        self.engine.ensure_open()?;

        let unknown = || LockError::UnknownJob {
            key: key.to_owned(),
        };
        let record = StateRecord::new(self, key, PATIENCE).map_err(|_| unknown())?;

        let change = |state: &mut State| {
            if state.is_job() {
                Ok(change(state))
            } else {
                Err(unknown())
            }
        };

        // `Purpose::Start` waits for the store's replicas to confirm the write, so that a failover
        // doesn't undo a pause.
        Ok(record.change(Purpose::Start, change).await?.output)
    }

    /// Polls the triggered run `id` until it reaches the stage given by `until`. Withdraws the
    /// trigger if no replica starts the run.
    async fn follow(
        &self,
        key: &str,
        id: RunId,
        until: FollowUntil,
    ) -> Result<JobRunStatus, LockError> {
        let record = StateRecord::new(self, key, REPLICA_TIMEOUT)?;
        let mut last_sign_of_life = Time::now();
        loop {
            let silence = last_sign_of_life.age();
            let mut state = record.read().await?;
            self.check_running(key, &mut state).await?;

            let poll = state.trigger_poll.unwrap_or(TRIGGER_POLL);
            let is_timed_out = silence >= REPLICA_TIMEOUT + poll.saturating_sub(TRIGGER_POLL);
            let Some(run) = state.find(id) else {
                let source = StoreError::permanent("the run is no longer in the job's history");
                let action = format!("follow the run of `{key}`");
                return Err(LockError::store(action, source));
            };

            let is_waiting = is_timed_out && self.replica_waits(key, run).await?;
            let needs_replica = state.running.is_none() && !is_waiting;
            match run.outcome {
                JobOutcome::Queued if needs_replica && is_timed_out => {
                    let withdraw = |state: &mut State| {
                        state.withdraw_trigger(id, SkipReason::NotTaken, Seconds::now());
                    };
                    self.change_job(key, withdraw).await?;
                    continue;
                }
                JobOutcome::Queued | JobOutcome::Interrupted if needs_replica && !is_timed_out => {}
                JobOutcome::Queued | JobOutcome::Running if until == FollowUntil::Over => {
                    last_sign_of_life = Time::now();
                }
                _ if run.was_skipped_for(SkipReason::NotTaken) => {
                    return Err(LockError::NoReplica {
                        key: key.to_owned(),
                        polls: state.trigger_poll.is_some(),
                    });
                }
                _ => return Ok(JobRunStatus::new(run)),
            }

            let pause = (poll / 20).clamp(POLL_INTERVAL, REPLICA_TIMEOUT / 2);
            self.sleep(pause).await?;
        }
    }

    /// Returns whether a replica has seen the triggered `run` and is waiting for the job's lock.
    ///
    /// The replica may be waiting to start `run` itself, in which case it holds the run's outer
    /// lock, or to start a run that was due earlier.
    async fn replica_waits(&self, job: &str, run: &Run) -> Result<bool, LockError> {
        Ok(self.status(run.id.key(job)).await?.is_held()
            || run.is_taken && self.status(job).await?.is_held())
    }
}

/// Checks that `time`, measured from 1970, is one of the job's past due times, and returns it.
fn check_due_time(state: &State, time: Duration) -> Result<Seconds, LockError> {
    let (due, now) = (Seconds(time.as_secs()), Millis::now());
    if due > now.seconds() {
        return Err(invalid("due", "the given time is in the future"));
    }

    // Also check the history, which may contain due times from an earlier schedule.
    let is_in_history = state
        .history
        .iter()
        .any(|run| run.id.due_time() == Some(due));
    if time.subsec_nanos() == 0 && (is_in_history || state.may_be_due_at(due)) {
        return Ok(due);
    }

    let health = state.health(None, Wait::None, now);
    let next = health
        .schedule()
        .and_then(|(_, it)| Some(it.date(it.next(due)?)));
    let hint = next.map(|next| format!("; the next scheduled time after that is {next}"));
    let reason = format!(
        "the job was not scheduled to run at the given time{}",
        hint.unwrap_or_default()
    );
    Err(invalid("due", reason))
}

impl TriggeredRun {
    /// Returns the status that the run had when `trigger_job` returned.
    pub fn status(&self) -> &JobRunStatus {
        &self.status
    }

    /// Waits for the run to finish, and returns its outcome.
    ///
    /// If the run is interrupted and no replica takes over within 10 seconds, the outcome is
    /// [`Interrupted`](JobOutcome::Interrupted). A replica that starts later may still repeat the
    /// run.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockManager::trigger_job`].
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn wait(self) -> Result<JobRunStatus, LockError> {
        self.locks
            .follow(&self.key, self.id, FollowUntil::Over)
            .await
    }
}

/// Marks the run in progress as revoked, if `key` is one of its locks.
///
/// The run's replica may block or crash before it notices the revocation, so the replica that takes
/// over needs to find the revocation in the job's state.
pub(crate) async fn note_revocation(locks: &LockManager, key: &str, holders: &[Holder]) {
    let is_due = |due: &str| {
        due.bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'/')
    };
    let of_outer_lock = key.rsplit_once('@').filter(|(_, due)| is_due(due));

    let mark = |state: &mut State| {
        let is_holder = |run: &&mut Run| {
            holders
                .iter()
                .any(|holder| run.owner.as_deref() == Some(&holder.owner))
        };
        if let Some(run) = state.running.as_mut().filter(is_holder) {
            run.is_revoked = true;
        }
    };

    for job in [Some(key), of_outer_lock.map(|(job, _)| job)]
        .into_iter()
        .flatten()
    {
        // Ignore errors, which usually just mean that the key doesn't belong to a job. If the write
        // fails for a real job, the replica running the job still checks for the revocation itself.
        if locks.change_job(job, mark).await.is_ok() {
            return;
        }
    }
}
