//! Tests distlock's guarantees under random faults. Client processes call all kinds of locked
//! functions against real servers, while a seeded plan injects faults into the clients, the servers
//! and the network. All processes log their events to a shared journal using the same clock, and
//! the `check` module verifies that history against the guarantees.
//!
//! Run `cargo xtask robustness` from the repository root, and add `-- --help` to see the options.
//! Violations are printed as short timelines. Use `--plant` to introduce a deliberate bug into the
//! clients' store. The run then passes only if the checks detect that bug.

mod settings;
mod run;
mod scale;
mod world;
mod rights;
mod replication;
mod backend;
mod plan;
mod inject;
mod watch;
mod job_watch;
mod clients;
mod client;
mod timestamp;
mod journal;
mod loss;
mod history;
mod check;
mod coverage;
mod timeline;
mod report;

use std::process::ExitCode;

use clap::Parser;

use crate::settings::Settings;

fn main() -> ExitCode {
    if let Some((_, arguments)) = harness::process::role() {
        client::play(&arguments);
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime
        .expect("a runtime")
        .block_on(run::run(&Settings::parse()))
}
