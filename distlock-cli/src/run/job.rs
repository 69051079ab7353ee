//! Keeps a command within its lease.

use std::cell::Cell;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, SystemTime};

use distlock::{Lease, LostReason};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::sleep;

use super::descendants::{Descendants, ROUND, reap};
use super::supervisor::{Report, Start, Supervisor, now};
use crate::arguments::Program;
use crate::failure::{Failure, LOST, note};
use crate::output::brief;

/// As for `timeout`.
const TIMED_OUT: u8 = 124;

/// A timer stops while the machine is suspended, so the job reads the clock at least this often.
const TICK: Duration = Duration::from_secs(1);

pub(super) struct Job<'a> {
    pub(super) program: &'a Program,
    pub(super) lease: &'a Lease,
    pub(super) due: Option<SystemTime>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Phase {
    Waiting,
    /// Signals for the command go to this supervisor.
    Running(Pid),
    Ended,
}

/// Why a command is stopped.
#[derive(Clone, Copy)]
enum Cause {
    Lost,
    Suspended(Duration),
    HeldTooLong,
}

impl Job<'_> {
    /// Runs the command until it has ended, with its background processes.
    pub(super) async fn run(&self, phase: &Cell<Phase>) -> Result<ExitStatus, Failure> {
        let (children, descendants) = (signal(SignalKind::child())?, Descendants::adopt());
        let mut pauses = Pauses {
            long: self.program.ttl / 3,
            last_look: now(),
            latest: None,
        };
        let deadline = self.last_moment();
        self.lease.ensure_held()?;
        // The `kill 0` of a scheduled command must not end the schedule.
        let start = Start {
            command: self.program.command.clone(),
            deadline,
            has_own_group: self.due.is_some(),
        };
        let mut supervisor = Supervisor::start(&start, &self.variables())
            .map_err(|error| Failure::new(format!("the supervisor can't start: {error}")))?;
        let id = supervisor.id;
        phase.set(Phase::Running(id));
        let (status_of_supervisor, cause) = self
            .watch(&mut supervisor, deadline, children, &mut pauses)
            .await;
        phase.set(Phase::Ended);
        let status = match supervisor.report() {
            Some(Report::Ended(status)) => status,
            Some(Report::Killed) => {
                return Err(self.stopped(cause.unwrap_or_else(|| pauses.blame()), "killed"));
            }
            Some(Report::Failed(code, text)) => {
                return Err(Failure::with(code, text).definite_if(matches!(code, 126 | 127)));
            }
            None => {
                while descendants.signal(Signal::KILL) {
                    sleep(ROUND).await;
                    reap(id);
                }
                note("the supervisor was killed, and the command with it");
                status_of_supervisor
            }
        };
        match cause {
            Some(cause) => Err(self.stopped(cause, "stopped")),
            None => Ok(ExitStatus::from_raw(status)),
        }
    }

    fn variables(&self) -> Vec<(&'static str, Option<String>)> {
        let token = self.lease.fencing_token().map(|token| token.to_string());
        let due = self.due.map(|due| {
            (
                "DISTLOCK_DUE",
                Some(humantime::format_rfc3339_seconds(due).to_string()),
            )
        });
        [
            ("DISTLOCK_KEY", Some(self.lease.key().to_owned())),
            ("DISTLOCK_FENCING_TOKEN", token),
        ]
        .into_iter()
        .chain(due)
        .collect()
    }

    /// Tells the supervisor of each renewal, and when to stop the command. Returns the supervisor's
    /// status, and why the command was stopped, if it was.
    async fn watch(
        &self,
        supervisor: &mut Supervisor,
        mut deadline: Duration,
        mut children: unix::Signal,
        pauses: &mut Pauses,
    ) -> (i32, Option<Cause>) {
        let Program {
            ttl,
            max_hold,
            kill_after,
            ..
        } = *self.program;
        let end_of_hold = now().saturating_add(max_hold.unwrap_or(Duration::MAX));
        let (mut cause, mut end_of_grace) = (None, Duration::MAX);
        loop {
            pauses.look();
            if let Some(status) = reap(supervisor.id) {
                return (status, cause);
            }
            let is_lost = !self.lease.is_held();
            if !is_lost {
                deadline = deadline.max(self.last_moment());
            } else if self.lease.lost().await != LostReason::Revoked {
                // Only a revoked lock is certain to stay ours for the rest of its lease.
                deadline = Duration::ZERO;
            }
            supervisor.kill_at(deadline.min(end_of_grace));
            // Renewals keep more than half of the ttl. With a quarter left they have failed, and
            // the command needs its time to end.
            let is_late = self.lease.remaining() < ttl / 4;
            if cause.is_none() && (is_late || now() >= end_of_hold) {
                cause = Some(if is_late {
                    pauses.blame()
                } else {
                    Cause::HeldTooLong
                });
                end_of_grace = now().saturating_add(kill_after);
                supervisor.stop();
                continue;
            }
            // Somebody may have paused the supervisor.
            let _ = kill_process(supervisor.id, Signal::CONT);
            let hold_left = if cause.is_none() {
                end_of_hold.saturating_sub(now())
            } else {
                TICK
            };
            tokio::select! {
                _ = children.recv() => {}
                _ = self.lease.lost(), if !is_lost => {}
                () = sleep(hold_left.min(ttl / 16).min(TICK)) => {}
            }
        }
    }

    /// When the command has to be killed, if no renewal succeeds.
    fn last_moment(&self) -> Duration {
        // The clock is read first, so that a pause in between makes the result earlier.
        (now() + self.lease.remaining())
            .saturating_sub((self.program.ttl / 20).min(Duration::from_secs(1)))
    }

    fn stopped(&self, cause: Cause, how: &str) -> Failure {
        let key = self.lease.key();
        let (code, why) = match (cause, self.lease.ensure_held()) {
            (Cause::HeldTooLong, _) => (
                TIMED_OUT,
                format!("lock `{key}` was held for as long as `--max-hold` allows"),
            ),
            (Cause::Suspended(pause), _) => (
                LOST,
                format!(
                    "lock `{key}` wasn't renewed while distlock was suspended for {}",
                    brief(pause)
                ),
            ),
            (Cause::Lost, Err(lost)) => (LOST, lost.to_string()),
            (Cause::Lost, Ok(())) => (LOST, format!("lock `{key}` wasn't renewed in time")),
        };
        Failure::with(code, format!("{why}, so the command was {how}"))
    }
}

/// Notices that this process was suspended, to name that as the cause of a loss.
struct Pauses {
    /// A pause of this length costs a renewal.
    long: Duration,
    last_look: Duration,
    /// The start and the end of the latest long pause.
    latest: Option<(Duration, Duration)>,
}

impl Pauses {
    fn look(&mut self) {
        let before = std::mem::replace(&mut self.last_look, now());
        if self.last_look > before + self.long {
            self.latest = Some((before, self.last_look));
        }
    }

    /// Returns why the renewals are late.
    fn blame(&mut self) -> Cause {
        self.look();
        match self.latest {
            Some((start, end)) if self.last_look < end + self.long => {
                Cause::Suspended(end.saturating_sub(start))
            }
            _ => Cause::Lost,
        }
    }
}
