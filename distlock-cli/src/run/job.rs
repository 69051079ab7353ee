//! Keeps a command within its lease.

use std::time::Duration;

use distlock::{Lease, LostReason};
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::group::{Group, Job};
use super::supervisor::{Supervisor, now};
use crate::failure::{Failure, LOST, Outcome};

/// The longest time from SIGTERM to SIGKILL.
const GRACE: Duration = Duration::from_secs(10);

/// Runs the command until its process group is empty. `started` gets the group.
pub(super) async fn run(job: &Job<'_>, lease: &Lease, started: impl FnOnce(Pid)) -> Outcome {
    let (mut children, mut supervisor) = (signal(SignalKind::child())?, Supervisor::start()?);
    let mut deadline = last_moment(lease, job.ttl);
    supervisor.kill_at(deadline);
    lease.ensure_held()?;
    let mut group = Group::start(job, lease, &supervisor)?;
    started(group.id);
    let mut is_stopping = false;
    let code = loop {
        if let Some(code) = group.reap() {
            break code;
        }
        // Only a revoked lock is certain to stay ours for the rest of its lease.
        let is_lost = !lease.is_held();
        if is_lost && lease.lost().await != LostReason::Revoked {
            deadline = Duration::ZERO;
        }
        if !is_stopping {
            // Renewals keep more than half of the ttl. With a quarter left they have failed, and the command needs its time to end.
            is_stopping = lease.remaining() < job.ttl / 4 || now() >= deadline;
            deadline = if is_stopping { stop(&group, deadline) } else { deadline.max(last_moment(lease, job.ttl)) };
        }
        supervisor.kill_at(deadline);
        // The supervisor does the same, also if this process is paused or killed.
        let left = deadline.checked_sub(now()).unwrap_or_else(|| {
            group.signal(Signal::KILL);
            GRACE
        });
        if !is_stopping {
            group.resume();
        }
        tokio::select! {
            _ = children.recv() => {}
            _ = lease.lost(), if !is_lost => {}
            () = sleep(left.min(job.ttl / 16)) => {}
        }
    };
    let was_stopped = is_stopping || now() >= deadline;
    if was_stopped {
        // Outside Linux, members that aren't our children may be left.
        group.signal(Signal::KILL);
    }
    supervisor.dismiss();
    if was_stopped {
        return Err(Failure::with(
            LOST,
            format!("lock `{}` wasn't renewed in time, so the command was stopped", lease.key()),
        ));
    }
    Ok(code)
}

/// When the group has to be killed, if no renewal succeeds.
fn last_moment(lease: &Lease, ttl: Duration) -> Duration {
    // The clock is read first, so that a pause in between makes the result earlier.
    (now() + lease.remaining()).saturating_sub((ttl / 20).min(Duration::from_secs(1)))
}

/// Asks the group to end. Returns when it has to be killed.
fn stop(group: &Group, deadline: Duration) -> Duration {
    if now() < deadline {
        group.signal(Signal::TERM);
        group.signal(Signal::CONT);
    }
    deadline.min(now() + GRACE)
}
