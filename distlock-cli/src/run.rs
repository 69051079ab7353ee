//! The `run` subcommand, which runs the user's command while holding a lock.
//!
//! `distlock` then exits the same way the command did. `schedule` uses the same machinery to run
//! its command.
//!
//! # Processes
//!
//! ```text
//! distlock                   holds the lock and renews its lease (run.rs, job.rs)
//! └─ distlock --supervise    kills the work at a deadline (supervisor/process.rs)
//!    ├─ /bin/sh              the witness: reports the signals it gets (supervisor/relay.rs)
//!    └─ the command          with its descendants, "the work" (supervisor/program.rs)
//! ```
//!
//! Under `run`, the command and the witness share the process group of `distlock`, so prompts,
//! Ctrl-C and Ctrl-Z work as they do under `flock`. The supervisor moves to its own session, where
//! a signal to that group can't pause or kill it. It can't do so until just after it has started
//! the command. Under `schedule`, and with `--drain`, the command leads its own process group.
//!
//! # Who signals whom
//!
//! - `distlock` forwards the signals that it receives to the supervisor. It also sends each new
//!   deadline, and the request to stop, over a socket. With `--drain`, it doesn't forward the first
//!   SIGTERM (see `drain.rs`).
//! - The supervisor forwards a signal to the work, unless the witness shows that the work received
//!   it directly. The supervisor sends SIGTERM when it is asked to stop, and SIGKILL at the
//!   deadline. It also stops the processes that are left after a signal has ended the command.
//! - `distlock` signals the work directly only if the supervisor was killed.
//!
//! A paused `distlock` can't send anything, so its work, including any daemons, receives SIGKILL at
//! the deadline without first receiving SIGTERM.
//!
//! # Why the lock outlasts the work
//!
//! 1. The lock is requested with `OnLost::Finish`, so the library never cancels the future that
//!    runs the command. The lock is released after that future completes.
//! 2. The future completes only after the supervisor has exited, and the supervisor exits only
//!    after the command and its background processes have exited. Daemons are exempt (see
//!    `program.rs`).
//! 3. The supervisor always has a deadline shortly before the lease expires, and only a successful
//!    renewal extends it. The work is therefore killed before the lock expires, even if `distlock`
//!    is paused or the store is unreachable.
//! 4. If `distlock` is killed, the socket closes and the supervisor kills the work immediately. If
//!    the supervisor is killed, `distlock` inherits the work as its subreaper, and kills it.
//!
//! `docs/reference/command.md` lists the exceptions, such as processes that belong to another user.

mod job;
mod schedule;
pub(crate) mod supervisor;
pub(crate) mod startup;
mod descendants;
mod drain;
mod interruptions;
mod signals;

use std::cell::{Cell, OnceCell};
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use distlock::{
    Lease, LockError, LockManager, LockManagerBuilder, LockRequest, LostReason, Mode, OnLost,
};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use self::drain::Drain;
use self::interruptions::InterruptionLog;
use self::job::{Exit, Job, Phase};
pub(crate) use self::schedule::schedule;
use self::signals::{Interruption, Signals, code_of, end_by, exit_code};
use crate::arguments::{Run, Store};
use crate::failure::{Failure, Outcome};
use crate::locks::saves_results;
use crate::messages::note;
use crate::quoting::quoted;

/// How long the lock manager may spend retrying a failed release before the process exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for the lock before printing its holder to the terminal.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(1);

/// The state of one execution of `run`. All futures that share this state run in the same task, so
/// it can use `Cell` instead of a mutex.
struct Invocation<'a> {
    locks: &'a LockManager,
    run: &'a Run,
    phase: Cell<Phase>,
    drain: Drain,
    log: InterruptionLog,
    /// The signal to re-raise when `distlock` finishes. It is only raised if `distlock` would
    /// otherwise exit with 128 plus the signal's number.
    ///
    /// This is the signal that terminated the command or cancelled the wait for the lock. It can
    /// also be a forwarded SIGINT, which the command might catch and turn into exit code 130.
    signal: Cell<Option<i32>>,
    /// Whether SIGINT arrived after the command exited. If so, `distlock` releases the lock and
    /// then terminates itself with SIGINT.
    is_interrupted: Cell<bool>,
    /// Whether the environment shows that an outer `distlock` has locked the same key.
    is_nested: Cell<bool>,
}

/// Runs the subcommand, and returns its exit code. May terminate the process with a signal instead.
pub(crate) async fn run(store: &Store, run: Run) -> Outcome {
    let builder = builder(store)?;
    // With `--wait`, connect lazily, so that we wait instead of failing if the store is down at
    // startup.
    let locks = if run.wait.is_some_and(|wait| !wait.is_zero()) {
        builder.build_lazy()?
    } else {
        builder.build().await?
    };

    let mut signals = startup::listen()?;
    let call = Invocation {
        locks: &locks,
        run: &run,
        phase: Cell::new(Phase::Waiting),
        drain: Drain::new(&run.program),
        log: InterruptionLog::for_run(&run),
        signal: Cell::new(None),
        is_interrupted: Cell::new(false),
        is_nested: Cell::new(std::env::var("DISTLOCK_KEY").is_ok_and(|outer| outer == run.key)),
    };
    let outcome = tokio::select! {
        biased;
        outcome = call.forward(&mut signals) => outcome,
        outcome = call.locked() => outcome,
        never = call.announce_wait() => match never {},
    };

    // Allow up to one `ttl` for saving the result, because the command will run again if the result
    // isn't saved.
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
            note("interrupted by a signal, so the command's result may not have been saved");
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

/// Returns a lock manager builder. Warns if the URL is `memory://`, which doesn't share locks with
/// other processes.
fn builder(store: &Store) -> Result<LockManagerBuilder, Failure> {
    let builder = store.builder()?;
    if distlock_duration::unquoted(&store.url()?)
        .to_ascii_lowercase()
        .starts_with("memory:")
    {
        note(
            "warning: `memory://` doesn't share locks with other processes; use the URL of a \
             shared store",
        );
    }
    Ok(builder)
}

/// Explains what `--max-hold` or a lost lock means for the key of an `--at-most-once` command.
fn with_doubt_advice(failure: Failure) -> Failure {
    if failure.is_timed_out() {
        failure.with_advice(
            "The key is in doubt, because some or all of the work may have been done. Run \
             `distlock show` on the key to see what to do next",
        )
    } else if failure.is_lost() {
        // The store may have lost the attempt's mark along with the lock, so we can't promise that
        // the key is in doubt.
        failure.with_advice(
            "The work may have been done, or even repeated if the store lost data, so check \
             before you retry. Use `distlock show` to see whether the key is in doubt",
        )
    } else {
        failure
    }
}

impl Invocation<'_> {
    /// Handles incoming signals, and forwards them to the supervisor while the command is running.
    /// Returns only if a signal cancels the wait for the lock.
    async fn forward(&self, signals: &mut Signals) -> Outcome {
        loop {
            let signal = signals.next().await;
            let is_intercepted = self.drain.intercept(signal, self.phase.get());

            match self.phase.get() {
                Phase::Running(supervisor) if !is_intercepted => {
                    let _ = kill_process(supervisor, signal);
                    self.log.forwarded(signal);
                    if signal == Signal::INT && self.signal.get().is_none() {
                        self.signal.set(Some(libc::SIGINT));
                    }
                }
                Phase::Waiting if signal != Signal::WINCH => {
                    self.signal.set(Some(signal.as_raw()));
                    return Ok(exit_code(signal.as_raw()));
                }
                Phase::Ended if signal == Signal::INT => self.is_interrupted.set(true),
                Phase::Waiting | Phase::Running(_) | Phase::Ended => {}
            }
        }
    }

    /// Records any SIGINT during shutdown. Returns only if a signal cancels the wait for the result
    /// to be saved.
    async fn listen_during_shutdown(&self, signals: &mut Signals, has_result: bool) {
        loop {
            let signal = signals.next().await;
            if signal == Signal::INT {
                self.is_interrupted.set(true);
            }

            let is_intercepted = self.drain.intercept(signal, self.phase.get());
            if has_result && signal != Signal::WINCH && !is_intercepted {
                return;
            }
        }
    }

    /// Acquires the lock, runs the command, releases the lock, and returns the exit code.
    async fn locked(&self) -> Outcome {
        let Invocation { run, .. } = self;
        // The lease is stored here when the work starts. The cell stays empty if the work never
        // starts, for example because the lock is busy or a result is already saved.
        let held = OnceCell::new();
        let work = async {
            let lease = Lease::current().ok_or_else(|| Failure::new("the call has no lease"))?;
            self.warn_if_in_doubt().await;
            self.execute(held.get_or_init(|| lease)).await
        };

        let outcome = match run.idempotent {
            Some(keep) => {
                let request = self.request().idempotent(keep).name(&run.name);
                if run.at_most_once {
                    let mut request = request.at_most_once().save_error();
                    if let Some(keep) = run.keep_doubt {
                        request = request.keep_doubt(keep);
                    }
                    request
                        .definite(|failure: &Failure| failure.is_definite)
                        .run(work)
                        .await
                } else {
                    request.run(work).await
                }
            }
            None => self.request().run(work).await,
        };

        let is_definite = outcome.as_ref().is_err_and(|failure| failure.is_definite);
        let may_be_in_doubt = run.at_most_once && held.get().is_some() && !is_definite;

        let outcome = match (held.get().map(Lease::ensure_held), outcome) {
            // Prefer the error from `Job`, because it also says how the command was stopped.
            (Some(_), Err(stopped)) if stopped.is_lost() => Err(stopped),
            // With `OnLost::Finish`, the call returns the work's outcome even if the lock was lost,
            // so report the loss here.
            (Some(Err(lost @ LockError::Lost { reason, .. })), _)
                if reason != LostReason::Released =>
            {
                Err(lost.into())
            }
            (None, Ok(_)) => {
                let text = format!(
                    "skipped the command because `{}` has already succeeded; to run it again, \
                     delete the saved result with `distlock forget`",
                    quoted(&run.key)
                );
                Ok(self.skipped(&text, 0))
            }
            (None, Err(busy)) if busy.is_busy() => {
                self.warn_if_nested();
                Ok(self.skipped(&busy.into_text(), run.conflict_exit_code))
            }
            (_, outcome) => outcome.map(|_| 0),
        };

        // Add the advice last, so that it isn't part of the error that is saved in the store.
        match outcome {
            Err(failure) if may_be_in_doubt => Err(with_doubt_advice(failure)),
            Err(failure) if failure.is_lost() && held.get().is_some() && !is_definite => {
                Err(failure.with_advice("The work may have been done, so check before you retry"))
            }
            outcome => outcome,
        }
    }

    /// Warns if the command is about to run although its key is in doubt. With `--idempotent`, it
    /// wouldn't have come this far.
    async fn warn_if_in_doubt(&self) {
        let Invocation { locks, run, .. } = self;
        let is_shared = run.read || run.permits.is_some();
        if run.idempotent.is_some() || is_shared || !saves_results(locks) {
            return;
        }

        // The command must still run if the store is slow, or if this user can't read marks.
        let limit = Duration::from_secs(1).min(run.program.ttl / 4);
        let doubt = tokio::time::timeout(limit, locks.doubt(&run.key));
        if let Ok(Ok(Some(_))) = doubt.await {
            note(&format!(
                "warning: `{}` is in doubt, so this run may repeat work that was already done; to \
                 prevent that, pass `--idempotent` on every run",
                quoted(&run.key)
            ));
        }
    }

    /// Runs the command. Returns an error if the command is interrupted or exits with a nonzero
    /// code, so that only a successful run is saved.
    ///
    /// The result is a `Value`, so that the saved result of any function with the same `--name` can
    /// be deserialized.
    async fn execute(&self, lease: &Lease) -> Result<Value, Failure> {
        let job = Job {
            program: &self.run.program,
            lease,
            due: None,
        };

        // A failure before the supervisor has started proves that the command had no effect.
        let Exit {
            status,
            interruption,
        } = job
            .run(&self.phase)
            .await
            .map_err(|failure| failure.definite_if(self.phase.get() == Phase::Waiting))?;

        // Don't report SIGPIPE, which is the normal way for a command to terminate when its reader,
        // such as `head`, has exited.
        if let Some(interruption) = interruption {
            self.log.ended(&interruption.to_string());
        } else if status
            .signal()
            .is_some_and(|signal| signal != libc::SIGPIPE)
        {
            self.log
                .ended(&format!("the command was terminated by {status}"));
        }

        if let Some(interruption) = interruption
            && status.success()
        {
            return Err(self.interrupted(interruption));
        }

        if let Some(signal) = status.signal() {
            self.signal.set(Some(signal));
        }

        // Ignore `--definite` after an interruption. If the command is a script, its exit code
        // might come from a step that the signal killed, and so proves nothing.
        let is_exit_code = |code: &u8| status.code() == Some(i32::from(*code));
        let is_definite = interruption.is_none() && self.run.definite.iter().any(is_exit_code);
        if self.run.at_most_once && !status.success() && !is_definite {
            note(
                "the command failed but may have done some of its work, so its key is in doubt; \
                 run `distlock show` on the key to see what to do next",
            );
        }

        if status.success() {
            Ok(Value::Null)
        } else {
            Err(Failure::silent(code_of(status)).definite_if(is_definite))
        }
    }

    /// Turns exit code 0 after an interruption into a `Failure`, so that the run isn't saved as a
    /// success. The exit code remains 0.
    fn interrupted(&self, interruption: Interruption) -> Failure {
        if self.run.idempotent.is_none() {
            return Failure::silent(0);
        }

        let consequence = if self.run.at_most_once {
            "its key is in doubt"
        } else {
            "the next run repeats it"
        };
        Failure::with(
            0,
            format!("{interruption}, so its exit code 0 isn't saved as a success; {consequence}"),
        )
    }

    /// Builds the lock request from the options.
    fn request(&self) -> LockRequest {
        let Invocation { locks, run, .. } = self;

        // `Job` stops the command itself if the lock is lost, and waits for it to exit. Use
        // `OnLost::Finish` so that the library doesn't cancel that wait.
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

    /// Prints why the command didn't run, unless `--quiet` is set, and returns `code`.
    fn skipped(&self, why: &str, code: u8) -> u8 {
        if !self.run.quiet {
            note(why);
        }
        code
    }

    /// Warns once, even with `--quiet`, if an outer `distlock` may be holding the lock for the script
    /// that started this one.
    fn warn_if_nested(&self) {
        let key = &self.run.key;
        if self.is_nested.take() {
            note(&format!(
                "warning: this command was started under the lock `{}`, so it may be competing \
                 with its own caller; `distlock run` isn't reentrant, so remove the inner \
                 `distlock run`, or give it another key",
                quoted(key)
            ));
        }
    }

    /// Prints the lock's holder if the wait is long and standard error is a terminal. Never
    /// returns.
    async fn announce_wait(&self) -> ! {
        let Invocation {
            locks, run, phase, ..
        } = self;
        tokio::time::sleep(ANNOUNCE_AFTER).await;
        if phase.get() == Phase::Waiting && run.wait.is_some() {
            self.warn_if_nested();
        }

        if io::stderr().is_terminal() && !run.quiet && run.wait.is_some() {
            let mut held_by = String::new();
            if phase.get() == Phase::Waiting
                && let Ok(status) = locks.status(&run.key).await
                && let Some(holder) = status.holders.first()
            {
                held_by = format!(", which is held by {}", holder.owner);
            }

            // The lock may have been acquired while the status request was in flight.
            if phase.get() == Phase::Waiting {
                note(&format!("waiting for lock `{}`{held_by}", quoted(&run.key)));
            }
        }

        std::future::pending().await
    }
}
