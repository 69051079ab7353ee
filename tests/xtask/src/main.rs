//! The project's own chores. `cargo xtask test` is what CI runs, so that a green run here is a green run there.

mod debian;
mod needs;
mod oldest;
mod plant;
mod run;
mod steps;

use std::process::ExitCode;

use crate::needs::STORES;

const HELP: &str = "\
Usage: cargo xtask <command>

  test      what CI runs, with fixed seeds: lints, every store, the examples, a short run of faults. It installs missing servers,
            and asks first on a terminal: Debian's packages as root, and others from conda-forge into target/, if there is micromamba
  test <store>
            the tests and random faults of one store: memory, redis, postgres, etcd, zookeeper or kubernetes
  full      `test`, with the whole behaviour suite on every topology, and then all slow checks. CONTRIBUTING.md lists them
  plant     plants faults in a copy of the code, and requires a named test to fail for each
  robustness
            makes faults at random on every store, for a minute, and checks what happened; `--minutes`, `--seed`, `--topology`,
            `--plant`; `--help` says more
  compare   measures distlock against hand-written code and other locks, and writes its reports to
            target/benchmarks: about half an hour; `--quick`: two, without writing; `--only <workload>`: a part; `--help` says more
  needs     only installs what `test` needs
  help      this text

CONTRIBUTING.md says how to run a part of the tests.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let outcome = match arguments.as_slice() {
        ["test"] => run::timed("test", steps::test),
        ["test", store] => run::timed("test", || steps::store(store)),
        ["full"] => run::timed("full", steps::full),
        ["plant"] => needs::install(STORES).and_then(|()| plant::all()),
        ["needs"] => needs::install(STORES),
        ["robustness", options @ ..] => needs::install(STORES).and_then(|()| steps::robustness(options)),
        ["compare", options @ ..] => steps::compare(options),
        [] | ["help" | "--help" | "-h"] => {
            println!("{HELP}");
            Ok(())
        }
        _ => Err(format!("unknown command `{}`\n\n{HELP}", arguments.join(" "))),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(text) => {
            eprintln!("xtask: {text}");
            ExitCode::FAILURE
        }
    }
}
