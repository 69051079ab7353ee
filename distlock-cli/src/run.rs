//! `run`: gets the lock, and passes signals on to the command.

mod job;
mod group;
mod schedule;
pub(crate) mod supervisor;
mod signals;
mod terminal;

use std::cell::{Cell, OnceCell};
use std::pin::pin;
use std::time::Duration;

use distlock::{Lease, LockError, LockManager, LockManagerBuilder, LockRequest, LostReason, Mode, OnLost};
use rustix::process::{Pid, Signal, kill_process_group};

use self::group::Job;
pub(crate) use self::schedule::schedule;
use self::signals::{Signals, end_by, exit_code, suspend};
use crate::arguments::{Run, Store, unquoted};
use crate::failure::{Failure, Outcome, note};

/// Saved results have this name, so an annotated function never takes one for its own.
const NAME: &str = "distlock run";

/// How long a release may take after the store has failed once.
const LAST_REQUESTS: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
enum Phase {
    Waiting,
    Running(Pid),
    Ended,
}

pub(crate) async fn run(store: &Store, run: Run) -> Outcome {
    let builder = builder(store)?;
    // The wait also covers an outage at the start.
    let locks =
        if run.wait.is_some_and(|wait| !wait.is_zero()) { builder.build_lazy()? } else { builder.build().await? };
    let (mut signals, phase) = (Signals::listen()?, Cell::new(Phase::Waiting));
    let mut was_interrupted = false;
    let outcome = {
        let mut call = pin!(call(&locks, &run, &phase));
        loop {
            let signal = tokio::select! {
                biased;
                outcome = &mut call => break outcome,
                signal = signals.next() => signal,
            };
            was_interrupted |= signal == Signal::INT;
            match (phase.get(), signal) {
                (Phase::Running(group), _) => drop(kill_process_group(group, signal)),
                (_, Signal::TSTP) => suspend(),
                (Phase::Ended, _) | (_, Signal::WINCH) => {}
                (Phase::Waiting, _) => break Ok(exit_code(signal.as_raw())),
            }
        }
    };
    // Without its result the job would run again, so that gets as long as the lease may last.
    let has_result = run.idempotent.is_some() && matches!((phase.get(), &outcome), (Phase::Ended, Ok(0)));
    tokio::select! {
        () = locks.shutdown(if has_result { run.ttl.max(LAST_REQUESTS) } else { LAST_REQUESTS }) => {}
        () = async { while [Signal::WINCH, Signal::TSTP].contains(&signals.next().await) {} }, if has_result => {
            note("the result may not be saved");
        }
    }
    let code = outcome.unwrap_or_else(Failure::report);
    if was_interrupted && code == exit_code(Signal::INT.as_raw()) {
        end_by(Signal::INT);
    }
    Ok(code)
}

fn builder(store: &Store) -> Result<LockManagerBuilder, Failure> {
    let builder = store.builder()?;
    if unquoted(&store.url()?).to_ascii_lowercase().starts_with("memory:") {
        note("warning: `memory://` excludes nothing outside this process; use the URL of a shared store");
    }
    Ok(builder)
}

async fn call(locks: &LockManager, run: &Run, phase: &Cell<Phase>) -> Outcome {
    let held = OnceCell::new();
    let work = async {
        let lease = Lease::current().ok_or_else(|| Failure::new("the call has no lease"))?;
        let job = Job { command: &run.command, ttl: run.ttl, due: None };
        let ended = job::run(&job, held.get_or_init(|| lease), |group| phase.set(Phase::Running(group))).await;
        phase.set(Phase::Ended);
        // Only a success is saved.
        ended.and_then(|code| if code == 0 { Ok(()) } else { Err(Failure::silent(code)) })
    };
    let request = request(locks, run);
    let outcome = match run.idempotent {
        Some(keep) => request.idempotent(keep).name(NAME).run(work).await,
        None => request.run(work).await,
    };
    match (held.get().map(Lease::ensure_held), outcome) {
        (Some(Err(lost @ LockError::Lost { reason, .. })), _) if reason != LostReason::Released => Err(lost.into()),
        (None, Ok(())) => {
            note(&format!("the command didn't run, because `{}` is done; `distlock forget` undoes that", run.key));
            Ok(0)
        }
        (_, outcome) => outcome.map(|()| 0),
    }
}

fn request(locks: &LockManager, run: &Run) -> LockRequest {
    // The job ends the command itself, and the lock is released only after that.
    let request = locks.lock(&run.key).ttl(run.ttl).on_lost(OnLost::Finish);
    let request = run.wait.filter(|wait| !wait.is_zero()).into_iter().fold(request, LockRequest::wait);
    match run.permits {
        Some(permits) => request.permits(permits),
        None if run.read => request.mode(Mode::Read),
        None => request.fencing_token(true),
    }
}
