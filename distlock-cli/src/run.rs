//! `run`: gets the lock, and passes signals on to the command.

mod job;
mod schedule;
pub(crate) mod supervisor;
mod descendants;
mod signals;

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use distlock::{
    Lease, LockError, LockManager, LockManagerBuilder, LockRequest, LostReason, Mode, OnLost,
};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use self::job::{Job, Phase};
pub(crate) use self::schedule::schedule;
use self::signals::{Signals, code_of, end_by, exit_code};
use crate::arguments::{Run, Store, unquoted};
use crate::failure::{Failure, Outcome, note};

/// How long a release may take after the store has failed once.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A shorter wait isn't worth a line.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(1);

struct Invocation<'a> {
    locks: &'a LockManager,
    run: &'a Run,
    phase: Cell<Phase>,
    /// The signal that has ended the command or the wait, or an interrupt that the command may have
    /// answered with 130.
    signal: Cell<Option<i32>>,
    /// Whether Ctrl-C has come when no command was left to answer it.
    is_interrupted: Cell<bool>,
}

pub(crate) async fn run(store: &Store, run: Run) -> Outcome {
    let builder = builder(store)?;
    // The wait also covers an outage at the start.
    let locks = if run.wait.is_some_and(|wait| !wait.is_zero()) {
        builder.build_lazy()?
    } else {
        builder.build().await?
    };
    let mut signals = Signals::listen()?;
    let call = Invocation {
        locks: &locks,
        run: &run,
        phase: Cell::new(Phase::Waiting),
        signal: Cell::new(None),
        is_interrupted: Cell::new(false),
    };
    let outcome = tokio::select! {
        biased;
        outcome = call.forward(&mut signals) => outcome,
        outcome = call.locked() => outcome,
        never = call.announce_wait() => match never {},
    };
    // Without its result the job would run again, so that gets as long as the lease may last.
    let has_result =
        run.idempotent.is_some() && matches!((call.phase.get(), &outcome), (Phase::Ended, Ok(0)));
    let timeout = if has_result {
        run.program.ttl.max(SHUTDOWN_TIMEOUT)
    } else {
        SHUTDOWN_TIMEOUT
    };
    tokio::select! {
        biased;
        () = call.listen_during_shutdown(&mut signals, has_result) => {
            note("the result may not be saved");
        }
        () = locks.shutdown(timeout) => {}
    }
    let code = outcome.unwrap_or_else(Failure::report);
    if call.is_interrupted.get() {
        end_by(libc::SIGINT);
    }
    if let Some(signal) = call.signal.get()
        && code == exit_code(signal)
    {
        end_by(signal);
    }
    Ok(code)
}

fn builder(store: &Store) -> Result<LockManagerBuilder, Failure> {
    let builder = store.builder()?;
    if unquoted(&store.url()?)
        .to_ascii_lowercase()
        .starts_with("memory:")
    {
        note(
            "warning: `memory://` excludes nothing outside this process; use the URL of a shared \
             store",
        );
    }
    Ok(builder)
}

impl Invocation<'_> {
    /// Returns only if a signal ends the wait.
    async fn forward(&self, signals: &mut Signals) -> Outcome {
        loop {
            let signal = signals.next().await;
            match self.phase.get() {
                Phase::Running(supervisor) => {
                    let _ = kill_process(supervisor, signal);
                    if signal == Signal::INT && self.signal.get().is_none() {
                        self.signal.set(Some(libc::SIGINT));
                    }
                }
                Phase::Waiting if signal != Signal::WINCH => {
                    self.signal.set(Some(signal.as_raw()));
                    return Ok(exit_code(signal.as_raw()));
                }
                Phase::Ended if signal == Signal::INT => self.is_interrupted.set(true),
                Phase::Waiting | Phase::Ended => {}
            }
        }
    }

    /// Returns only if a signal ends the long wait for a result to be saved.
    async fn listen_during_shutdown(&self, signals: &mut Signals, has_result: bool) {
        loop {
            let signal = signals.next().await;
            if signal == Signal::INT {
                self.is_interrupted.set(true);
            }
            if has_result && signal != Signal::WINCH {
                return;
            }
        }
    }

    async fn locked(&self) -> Outcome {
        let Invocation { run, .. } = self;
        let held = OnceCell::new();
        let work = async {
            let lease = Lease::current().ok_or_else(|| Failure::new("the call has no lease"))?;
            self.execute(held.get_or_init(|| lease)).await
        };
        let outcome = match run.idempotent {
            Some(keep) => {
                let request = self.request().idempotent(keep).name(&run.name);
                if run.at_most_once {
                    request
                        .at_most_once()
                        .definite(|failure: &Failure| failure.is_definite)
                        .run(work)
                        .await
                } else {
                    request.run(work).await
                }
            }
            None => self.request().run(work).await,
        };
        match (held.get().map(Lease::ensure_held), outcome) {
            (Some(_), Err(stopped)) if stopped.is_lost() => Err(stopped),
            (Some(Err(lost @ LockError::Lost { reason, .. })), _)
                if reason != LostReason::Released =>
            {
                Err(lost.into())
            }
            (None, Ok(_)) => {
                let text = format!(
                    "the command didn't run, because `{}` is done; `distlock forget` undoes that",
                    run.key
                );
                Ok(self.skipped(&text, 0))
            }
            (None, Err(busy)) if busy.is_busy() => {
                Ok(self.skipped(&busy.into_text(), run.conflict_exit_code))
            }
            (_, outcome) => outcome.map(|_| 0),
        }
    }

    /// Only a success is saved. It is a `Value`, so that the result of any function with the same
    /// `--name` can be read.
    async fn execute(&self, lease: &Lease) -> Result<Value, Failure> {
        let job = Job {
            program: &self.run.program,
            lease,
            due: None,
        };
        let status = job
            .run(&self.phase)
            .await
            .map_err(|failure| failure.definite_if(self.phase.get() == Phase::Waiting))?;
        if let Some(signal) = status.signal() {
            self.signal.set(Some(signal));
        }
        let is_definite = self
            .run
            .definite
            .iter()
            .any(|code| status.code() == Some(i32::from(*code)));
        if self.run.at_most_once && !status.success() && !is_definite {
            note("the command has failed, so its key is in doubt");
        }
        if status.success() {
            Ok(Value::Null)
        } else {
            Err(Failure::silent(code_of(status)).definite_if(is_definite))
        }
    }

    fn request(&self) -> LockRequest {
        let Invocation { locks, run, .. } = self;
        // The job ends the command itself, and the lock is released only after that.
        let mut request = locks
            .lock(&run.key)
            .ttl(run.program.ttl)
            .on_lost(OnLost::Finish);
        if let Some(wait) = run.wait {
            request = request.wait(wait);
        }
        match run.permits {
            Some(permits) => request.permits(permits),
            None if run.read => request.mode(Mode::Read),
            None => request.fencing_token(true),
        }
    }

    fn skipped(&self, why: &str, code: u8) -> u8 {
        if !self.run.quiet {
            note(why);
        }
        code
    }

    /// Tells a person at a terminal why nothing happens.
    async fn announce_wait(&self) -> Infallible {
        let Invocation {
            locks, run, phase, ..
        } = self;
        if io::stderr().is_terminal() && !run.quiet && run.wait.is_some() {
            tokio::time::sleep(ANNOUNCE_AFTER).await;
            let mut held_by = String::new();
            if phase.get() == Phase::Waiting
                && let Ok(status) = locks.status(&run.key).await
                && let Some(holder) = status.holders.first()
            {
                held_by = format!(", which is held by {}", holder.owner);
            }
            if phase.get() == Phase::Waiting {
                note(&format!("waiting for lock `{}`{held_by}", run.key));
            }
        }
        std::future::pending().await
    }
}
