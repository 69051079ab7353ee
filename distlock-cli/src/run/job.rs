//! Keeps a command within its lease.

use std::cell::Cell;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, SystemTime};

use distlock::{Lease, LostReason};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::sleep;

use super::descendants::{Descendants, KILL_INTERVAL, reap};
use super::signals::TIMED_OUT;
use super::supervisor::{Report, Start, Supervisor, now};
use crate::arguments::Program;
use crate::failure::{Failure, LOST, note};
use crate::output::brief;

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
enum StopCause {
    Lost,
    Suspended(Duration),
    HeldTooLong,
}

impl Job<'_> {
    /// Runs the command until it has ended, with its background processes.
    pub(super) async fn run(&self, phase: &Cell<Phase>) -> Result<ExitStatus, Failure> {
        let children = signal(SignalKind::child())?;
        let descendants = Descendants::adopt();
        let mut pauses = PauseDetector {
            threshold: self.program.ttl / 3,
            last_sample: now(),
            latest: None,
        };
        let deadline = self.kill_deadline();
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
        let (supervisor_status, cause) = self
            .watch(&mut supervisor, deadline, children, &mut pauses)
            .await;
        phase.set(Phase::Ended);
        let status = match supervisor.report() {
            Some(Report::Ended(status)) => status,
            Some(Report::Killed) => {
                return Err(self.stopped(cause.unwrap_or_else(|| pauses.cause()), "killed"));
            }
            Some(Report::Failed(code, text)) => {
                return Err(Failure::with(code, text).definite_if(matches!(code, 126 | 127)));
            }
            None => {
                while descendants.signal(Signal::KILL) {
                    sleep(KILL_INTERVAL).await;
                    reap(id);
                }
                note("the supervisor was killed, and the command with it");
                supervisor_status
            }
        };
        match cause {
            Some(cause) => Err(self.stopped(cause, "stopped")),
            None => Ok(ExitStatus::from_raw(status)),
        }
    }

    fn variables(&self) -> Vec<(&'static str, Option<String>)> {
        let token = self.lease.fencing_token().map(|token| token.to_string());
        let mut variables = vec![
            ("DISTLOCK_KEY", Some(self.lease.key().to_owned())),
            ("DISTLOCK_FENCING_TOKEN", token),
        ];
        if let Some(due) = self.due {
            let due = humantime::format_rfc3339_seconds(due).to_string();
            variables.push(("DISTLOCK_DUE", Some(due)));
        }
        variables
    }

    /// Tells the supervisor of each renewal, and when to stop the command. Returns the supervisor's
    /// status, and why the command was stopped, if it was.
    async fn watch(
        &self,
        supervisor: &mut Supervisor,
        mut deadline: Duration,
        mut children: unix::Signal,
        pauses: &mut PauseDetector,
    ) -> (i32, Option<StopCause>) {
        let Program {
            ttl,
            max_hold,
            kill_after,
            ..
        } = *self.program;
        let end_of_hold = now().saturating_add(max_hold.unwrap_or(Duration::MAX));
        let mut cause = None;
        let mut end_of_grace = Duration::MAX;
        loop {
            pauses.sample();
            if let Some(status) = reap(supervisor.id) {
                return (status, cause);
            }
            let is_lost = !self.lease.is_held();
            if !is_lost {
                deadline = deadline.max(self.kill_deadline());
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
                    pauses.cause()
                } else {
                    StopCause::HeldTooLong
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
    fn kill_deadline(&self) -> Duration {
        // The clock is read first, so that a pause in between makes the result earlier.
        (now() + self.lease.remaining())
            .saturating_sub((self.program.ttl / 20).min(Duration::from_secs(1)))
    }

    fn stopped(&self, cause: StopCause, how: &str) -> Failure {
        let key = self.lease.key();
        let (code, why) = match (cause, self.lease.ensure_held()) {
            (StopCause::HeldTooLong, _) => (
                TIMED_OUT,
                format!("lock `{key}` was held for as long as `--max-hold` allows"),
            ),
            (StopCause::Suspended(pause), _) => (
                LOST,
                format!(
                    "lock `{key}` wasn't renewed while distlock was suspended for {}",
                    brief(pause)
                ),
            ),
            (StopCause::Lost, Err(lost)) => (LOST, lost.to_string()),
            (StopCause::Lost, Ok(())) => (LOST, format!("lock `{key}` wasn't renewed in time")),
        };
        Failure::with(code, format!("{why}, so the command was {how}"))
    }
}

/// Notices that this process was suspended, to name that as the cause of a loss.
struct PauseDetector {
    /// A pause of this length costs a renewal.
    threshold: Duration,
    last_sample: Duration,
    /// The start and the end of the latest long pause.
    latest: Option<(Duration, Duration)>,
}

impl PauseDetector {
    fn sample(&mut self) {
        let before = std::mem::replace(&mut self.last_sample, now());
        if self.last_sample > before + self.threshold {
            self.latest = Some((before, self.last_sample));
        }
    }

    /// Returns why the renewals are late.
    fn cause(&mut self) -> StopCause {
        self.sample();
        match self.latest {
            Some((start, end)) if self.last_sample < end + self.threshold => {
                StopCause::Suspended(end.saturating_sub(start))
            }
            _ => StopCause::Lost,
        }
    }
}
