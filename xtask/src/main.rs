//! The project's own chores. CI runs `cargo xtask test` and `cargo xtask test all`, so that a green
//! run here is a green run there.

mod debian;
mod needs;
mod plant;
mod promises;
mod run;
mod setups;
mod steps;
mod windows;

use std::process::ExitCode;

use crate::needs::STORES;

const HELP: &str = "\
Usage: cargo xtask <command>

  test      the quick tier: the default features, on memory, files and one Redis
  test all  all else that CI checks: every store, the command, the examples, lints, older Rust, other systems and the released API
  test all <part>
            one part of that: stores, lints or promises
  test <store>
            the tests and random faults of memory, file, redis, postgres, mysql (on MariaDB), etcd, zookeeper or kubernetes
  test windows
            builds for Windows, and runs the quickstart and the portable tests under Wine, on files and Redis
  new-seeds the simulation and the random faults on every store, with new seeds
  full      all of these, the whole behaviour suite on every topology, and all slow checks. CONTRIBUTING.md lists them
  setups [<commit>..]
            builds the command of the last release, or of these commits, and records what it does in the table of safe set-ups;
            then compares today's command with all recordings
  plant [<text>]
            plants faults in a copy of the code, and requires a named test to fail for each; with a text, only faults that contain it
  robustness
            makes faults at random on every store, for a minute, and checks what happened; `--minutes`, `--seed`, `--topology`,
            `--plant`; `--help` says more
  compare   measures distlock against hand-written code and other locks, and writes its reports to
            target/benchmarks: more than an hour; `--quick`: two minutes, without writing; `--only <workload>`: a part; `--help` says more
  needs     only installs the servers
  help      this text

Each command installs what it needs, and asks first on a terminal. CONTRIBUTING.md says how to run a part of the tests.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let outcome = match arguments.as_slice() {
        []
        | ["help" | "--help" | "-h", ..]
        | ["test" | "plant" | "setups", .., "--help" | "-h"] => {
            println!("{HELP}");
            Ok(())
        }
        ["test"] => run::timed("test", steps::quick).map(|()| steps::report_left_out()),
        ["test", "all"] => run::timed("test all", steps::all),
        ["test", "all", part] | ["test", part @ ("stores" | "lints" | "promises")] => {
            run::timed(part, || steps::part(part))
        }
        ["test", "windows"] => run::timed("test windows", windows::test),
        ["test", store] => run::timed(&format!("test {store}"), || steps::store(store)),
        ["full"] => run::timed("full", steps::full),
        ["new-seeds"] => run::timed("new seeds", steps::new_seeds),
        ["setups"] => setups::record_and_compare(&[promises::RELEASED]),
        ["setups", commits @ ..] => setups::record_and_compare(commits),
        ["plant"] => plant::all(""),
        ["plant", text] => plant::all(text),
        ["needs"] => needs::install(STORES),
        ["robustness", options @ ..] => {
            needs::install(STORES).and_then(|()| steps::robustness(options))
        }
        ["compare", options @ ..] => steps::compare(options),
        _ => Err(format!(
            "unknown command `{}`\n\n{HELP}",
            arguments.join(" ")
        )),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(text) => {
            eprintln!("xtask: {text}");
            ExitCode::FAILURE
        }
    }
}
