//! `schedule`: runs the command at each due time, until a signal ends it.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use distlock::{JobRun, LockError, OnLost, Schedule};
use rustix::process::{Pid, Signal, kill_process_group};

use super::job::{self, Job};
use super::signals::{Signals, suspend};
use crate::arguments::{self, Store};
use crate::failure::Outcome;

const ENDING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// The command has got the signal, and decides how long it needs.
const DEADLINE: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) async fn schedule(store: &Store, arguments: arguments::Schedule) -> Outcome {
    let times = times(&arguments)?;
    let locks = super::builder(store)?.build().await?;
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
    let ended = job::run(&job, &run.lease, |group| running.set(Some(group))).await;
    running.set(None);
    match ended {
        Ok(0) => Ok(()),
        Ok(code) => Err(format!("the command exited with {code}")),
        Err(failure) if failure.is_lost() => {
            // Its lease is about to end. An error before that would count as a failed attempt.
            let _ = tokio::time::timeout(arguments.ttl / 3, run.lease.lost()).await;
            Err(failure.into_text())
        }
        Err(failure) => Err(failure.into_text()),
    }
}
