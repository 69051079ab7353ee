//! Tests distlock's guarantees under random faults. Client processes run annotated functions of all
//! kinds against a real topology, while clients, servers and links fail according to a seeded plan.
//! All processes journal their events with one clock, and `check` compares that history with the
//! guarantees.
//!
//! Run `cargo xtask robustness` from the root, with `-- --help` for the options. A violation is
//! printed as a short timeline. `--plant` puts a bug into the clients' store, and the run then
//! fails unless the checks find it.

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
