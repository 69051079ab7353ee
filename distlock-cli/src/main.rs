//! The command `distlock`. It uses only the public API of the library.

mod arguments;
mod connect;
#[cfg(unix)]
mod run;
mod locks;
mod doctor;
mod output;
mod failure;
mod escape;

use std::process::ExitCode;

use clap::CommandFactory;
use distlock::LockManager;
use tracing::Level;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::prelude::*;

use crate::arguments::{Arguments, Command};
use crate::failure::{Failure, Log, Outcome};
use crate::output::Output;

fn main() -> ExitCode {
    #[cfg(unix)]
    if run::supervisor::is_this_process() {
        return run::supervisor::main();
    }
    let arguments = Arguments::read();
    log(
        arguments.verbose,
        matches!(
            arguments.command,
            Command::Migrate | Command::List { watch: false, .. }
        ),
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let outcome = runtime.map_err(Failure::from).and_then(|runtime| {
        let outcome = runtime.block_on(execute(arguments));
        // Dropping the runtime would wait for blocking tasks, and a DNS lookup may hang.
        runtime.shutdown_background();
        outcome
    });
    ExitCode::from(outcome.unwrap_or_else(Failure::report))
}

/// Runs the subcommand, and returns its exit code.
async fn execute(
    Arguments {
        command,
        store,
        json,
        ..
    }: Arguments,
) -> Outcome {
    let output = Output { json };
    match command {
        #[cfg(unix)]
        Command::Run(run) => run::run(&store, run).await,
        #[cfg(unix)]
        Command::Schedule(job) => run::schedule(&store, job).await,
        #[cfg(not(unix))]
        Command::Run(_) | Command::Schedule(_) => {
            Err(Failure::new("`run` and `schedule` need Unix"))
        }
        Command::Doctor => {
            // Connect lazily, so that an unreachable store is a finding, and not a failure.
            let locks = store.builder()?.build_lazy()?;
            let outcome = doctor::doctor(&locks, output).await;
            locks.store().disconnect().await;
            outcome
        }
        Command::Completions { shell } => {
            // The generator panics if a write fails, as on a closed pipe, so give it a buffer.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "distlock", &mut script);
            output::print(&String::from_utf8_lossy(&script)).map(|()| 0)
        }
        command => {
            let locks = store.connect().await?;
            let outcome = operate(&locks, command, output).await;
            locks.store().disconnect().await;
            outcome
        }
    }
}

/// Runs a subcommand that needs a connected lock manager.
async fn operate(locks: &LockManager, command: Command, output: Output) -> Outcome {
    match command {
        Command::List {
            prefix,
            in_doubt: true,
            ..
        } => locks::doubts(locks, &prefix, output).await,
        Command::List {
            prefix, jobs: true, ..
        } => locks::jobs(locks, &prefix, output).await,
        Command::List {
            prefix,
            watch: false,
            ..
        } => locks::list(locks, &prefix, output).await,
        Command::List {
            prefix,
            watch: true,
            ..
        } => locks::watch(locks, &prefix, output).await,
        Command::Show { key, result } => locks::show(locks, &key, result, output).await,
        Command::Revoke { key, wait } => locks::revoke(locks, &key, wait, output).await,
        Command::Resolve { key, result } => locks::resolve(locks, &key, &result, output).await,
        Command::Forget(what) => locks::forget(locks, &what, output).await,
        Command::Migrate => locks::migrate(locks, output).await,
        // `execute` handles these.
        Command::Run(_) | Command::Schedule(_) | Command::Doctor | Command::Completions { .. } => {
            Ok(0)
        }
    }
}

/// Sends the library's log to standard error.
///
/// Without `--verbose` it shows only failures, misconfigurations and the start of `schedule`, so
/// that a successful job under cron is silent. `all_warnings` adds the other warnings.
fn log(verbose: bool, all_warnings: bool) {
    let filter = filter_fn(move |event| {
        let has = |field| event.fields().field(field).is_some();
        let is_shown = match *event.level() {
            // `held_for` marks a lost lock, which `run` reports itself.
            Level::ERROR => !has("held_for"),
            Level::WARN => {
                all_warnings || has("advice") || has("skipped") || has("result") && has("error")
            }
            _ => has("next_due"),
        };
        event.is_event() && event.target() == "distlock" && (verbose || is_shown)
    });
    tracing_subscriber::registry()
        .with(
            tracing_subscriber::fmt::layer()
                .with_writer(|| Log)
                .log_internal_errors(false)
                .with_filter(filter),
        )
        .init();
}
