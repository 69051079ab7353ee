//! Carries out an operator's commands, each in its own process. A fault can make a command fail.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tokio::time::sleep;

use super::{JOB, World};
use crate::LockManager;
use crate::sim::jobs::random::scenario::{Action, Who};
use crate::sim::jobs::random::timeline::Kind;
use crate::sim::jobs::{BEGINNING, MINUTE, SECOND, set_clock, since_beginning};
use crate::sim::{age, here};

impl World {
    pub(super) async fn operate(self: &Arc<Self>, action: Action) {
        let kind = match action {
            Action::Pause(_) | Action::PauseFor(_) => Some(Kind::Pause),
            Action::Revoke => Some(Kind::Revocation),
            Action::RemoveJob | Action::Remove(_) => Some(Kind::Removal),
            _ => None,
        };
        let event = kind.map(|kind| self.judge().timeline.begin(kind));

        if let Action::Remove(_) = action {
            self.stop_everywhere().await;
        }

        let (operator, world) = (self.start_process(), self.clone());
        let command = async move |locks: LockManager| world.command(&locks, action).await;
        operator.call(200 * self.settings().period, command).await;
        operator.process.crash();

        if let Action::Remove(time) = action {
            sleep(time).await;
            self.deploy(self.settings(), Duration::ZERO).await;
        }

        if let Some(event) = event {
            self.judge().timeline.end(&event);
        }
    }

    async fn stop_everywhere(&self) {
        for index in 0..self.scenario.replicas {
            let (_, node) = self.replica(Who::Replica(index));
            let (process, span) = (Some(node.process.name), age()..=Duration::MAX);
            self.judge().timeline.record(Kind::Stop, process, span);

            let stop = async |locks: LockManager| locks.stop_job(JOB).await;
            node.call(MINUTE, stop).await;
        }
    }

    async fn command(&self, locks: &LockManager, action: Action) {
        let settings = self.settings();
        match action {
            Action::Pause(time) => {
                self.pause(locks, None).await;
                sleep(time).await;
                while !self.resume(locks).await && age() < 100 * settings.period {
                    sleep(5 * SECOND).await;
                }
            }
            Action::PauseFor(time) => {
                self.pause(locks, Some(time)).await;
                sleep(time).await;
            }
            Action::Trigger => {
                // At a whole second, the judge couldn't tell this run from a redo.
                if age().subsec_millis() == 0 {
                    sleep(SECOND / 100).await;
                }
                self.trigger(locks, None).await;
            }
            Action::Redo(periods) => {
                let latest = settings.latest_due(age());
                let due = latest.saturating_sub(settings.period * periods);
                self.trigger(locks, Some(due)).await;
            }
            Action::Revoke => drop(locks.revoke(JOB).await),
            _ => drop(locks.remove_job(JOB).await),
        }
    }

    async fn pause(&self, locks: &LockManager, time: Option<Duration>) {
        let change = self.judge().commands.begin_pause_change();
        let until = time.map_or(Duration::MAX, |time| age() + time);
        let until = locks.pause_job(JOB, time).await.ok().map(|()| until);
        self.judge().commands.end_pause_change(&change, until);
    }

    /// Returns whether the command has succeeded.
    async fn resume(&self, locks: &LockManager) -> bool {
        let change = self.judge().commands.begin_pause_change();
        let resumed = locks.resume_job(JOB).await;
        self.judge().commands.end_pause_change(&change, None);
        resumed.is_ok()
    }

    /// Triggers a run, which redoes `due` if that is set.
    async fn trigger(&self, locks: &LockManager, due: Option<Duration>) {
        // This process's clock may have drifted, so set it to the time that the judge expects.
        let asked = age();
        set_clock(&here(), 0);
        self.judge().commands.begin_trigger(due.unwrap_or(asked));

        let run = match due {
            Some(due) => {
                locks
                    .trigger_job_for(JOB, UNIX_EPOCH + BEGINNING + due)
                    .await
            }
            None => locks.trigger_job(JOB).await,
        };
        let due = run.map(|run| since_beginning(run.status().due));
        self.judge().triggered(asked, &due);
    }
}
