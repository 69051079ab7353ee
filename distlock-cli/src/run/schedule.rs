//! `schedule`: runs the command at each due time, until a signal ends it.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use distlock::{JobRun, LockError, OnLost, Schedule};
use rustix::process::{Pid, Signal, kill_process_group};

use super::group::Job;
use super::job;
use super::signals::{Signals, suspend};
use crate::arguments::{self, Store};
use crate::failure::{Outcome, note};

const ENDING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// The command has got the signal, and decides how long it needs.
const DEADLINE: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) async fn schedule(store: &Store, arguments: arguments::Schedule) -> Outcome {
    let times = times(&arguments)?;
    let locks = match super::builder(store)?.build().await {
        Err(error) if error.is_transient() => {
            note(&format!("{error}; waiting for the store"));
            store.builder()?.build_lazy()?
        }
        connected => connected?,
    };
    let (mut signals, running) = (Signals::listen()?, Cell::new(None));
    // The job ends the command itself, and the lock is released only after that.
    let request = locks.lock(&arguments.key).ttl(arguments.ttl).on_lost(OnLost::Finish).fencing_token(true);
    let mut schedule = pin!(request.schedule(times, |due| run(&arguments, due, &running)));
    let (mut shutdown, mut is_ending) = (pin!(locks.shutdown(DEADLINE)), false);
    loop {
        // The signal and the shutdown come first, so that a command that the signal ends counts as interrupted, and not as failed.
        let signal = tokio::select! {
            biased;
            () = &mut shutdown, if is_ending => return Ok(0),
            signal = signals.next() => signal,
            ended = &mut schedule => break ended?,
        };
        is_ending |= ENDING.contains(&signal);
        match running.get() {
            Some(group) => drop(kill_process_group(group, signal)),
            None if signal == Signal::TSTP => suspend(),
            None => {}
        }
    }
    // Without its outcome the job would run again, so that gets as long as the lease may last.
    let _ = tokio::time::timeout(arguments.ttl, shutdown).await;
    Ok(0)
}

fn times(arguments: &arguments::Schedule) -> Result<Schedule, LockError> {
    let times = match &arguments.cron {
        Some(expression) => Schedule::cron(expression, &arguments.tz)?,
        None => Schedule::every(arguments.every.unwrap_or_default()),
    };
    Ok(arguments.start_within.into_iter().fold(times.attempts(arguments.attempts), Schedule::start_within))
}

async fn run(arguments: &arguments::Schedule, run: JobRun, running: &Cell<Option<Pid>>) -> Result<(), String> {
    let job = Job { command: &arguments.command, ttl: arguments.ttl, due: Some(run.due) };
    loop {
        let ended = job::run(&job, &run.lease, |group| running.set(Some(group))).await;
        running.set(None);
        let failure = match ended {
            Ok(0) => return Ok(()),
            Ok(code) => return Err(format!("the command exited with {code}")),
            Err(failure) if failure.is_lost() => failure.into_text(),
            Err(failure) => return Err(failure.into_text()),
        };
        note(&format!("{failure}; it will run again"));
        // The lease is about to end, and then any machine repeats the run. But a late renewal may still succeed.
        if tokio::time::timeout(arguments.ttl / 3, run.lease.stopping()).await.is_ok() {
            return Err(failure);
        }
    }
}
