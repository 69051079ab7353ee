//! The project's development tasks. `.ci/run` just calls these commands, so you can run the same
//! checks locally as in CI.

mod suites;
mod tiers;
mod long;
mod lints;
mod promises;
mod weight;
mod robustness;
mod skips;
mod caps;

mod full;
mod oldest;
mod newest;
mod versions;
mod plant;
mod releases;
mod windows;

mod book;
mod charts;

mod programs;
mod run;
mod journal;
mod command;
mod files;
mod copy;
mod cross;
mod needs;
mod debian;
#[cfg(test)]
mod documented;

use std::process::ExitCode;

use crate::command::{command, succeed};
use crate::needs::STORES;
use crate::run::Run;
use crate::tiers::Behavior;

const HELP: &str = "\
Usage: cargo xtask <command>

  check     before a commit: formatting, Clippy, and the quick tests that need no server
  test      the quick tier: the default features, on memory, files and, if it is available, one Redis
  test all  the lints, and the gate's tests with all features
  test lints, test stores
            the two parts of that
  test <store>
            the tests and random faults of memory, file, redis, postgres, mysql (on MariaDB), etcd, zookeeper or kubernetes
  test promises
            the released API, the builds for Windows and macOS, and the weight
  test weight
            the runtime's lines of LLVM IR against their budget, which is a part of `test promises`
  test windows
            builds for Windows, and runs the quickstart and the portable tests under Wine, on files and Redis
  long      the long suite: the tests and checks that the gate leaves out, and random faults
  long <part>..
            some parts of that: simulation, file, redis, postgres, mysql, etcd, zookeeper, kubernetes, rest, defaults or promises
  new-seeds the simulation and the random faults on every store, with new seeds
  full      all of these, the whole behaviour suite on every topology, and all slow checks
  full <part>..
            some parts of that, such as drill, load or mysql. xtask/README.md lists them
  freeze <commit>
            has a build of this release write to every store, and saves the dumps in tests/fixtures/releases
  plant [<text>]
            plants faults in a copy of the code, and requires a named test to fail for each; with a text, only faults that contain it
  robustness
            makes faults at random on every store, for a minute, and checks what happened; `--minutes`, `--seed`, `--topology`,
            `--plant`; `--help` says more
  compare   measures distlock against hand-written code and other locks, and writes its reports to
            target/benchmarks, which can take an hour; `--quick`: two minutes, without writing; `--only <workload>`: a part; `--help` says more
  compare --only weight
            what distlock and rslock add to the build and the binary of a small service: about ten minutes
  compare --only size
            what the two settings for a smaller binary save
  compare --only charts
            draws the charts in docs/pictures from the tables in docs/benchmarks.md
  book      builds the manual and the API reference into target/book, and checks their links
  report    ends .ci/run: looks for tests that it has left out, checks its caps, and sums up the steps in its journal
  needs     only installs the servers
  help      this text

Each command installs what it needs, and asks first on a terminal. tests/README.md says how to run a part of the tests.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    match execute(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(text) => {
            eprintln!("xtask: {text}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a command, and returns whether all its steps have passed.
fn execute(arguments: &[&str]) -> Result<bool, String> {
    let run = &Run::new(arguments)?;
    match arguments {
        ["robustness", options @ ..] => {
            if robustness::build(run) {
                succeed(command(&robustness::line("")).args(options))?;
            }
        }
        ["compare", "--only", "charts"] => charts::draw()?,
        ["compare", "--only", "weight"] => weight::compare()?,
        ["compare", "--only", "size"] => weight::compare_settings()?,
        ["compare", options @ ..] => {
            needs::install(&[STORES, &["compare"]].concat())?;
            let line =
                "cargo run --release --manifest-path benches/Cargo.toml --target-dir target --";
            succeed(command(line).args(options))?;
        }
        [] | ["help" | "--help" | "-h", ..] | [.., "--help" | "-h"] => println!("{HELP}"),
        ["book"] => book::build(run),
        ["check"] => tiers::check(run),
        ["test"] => {
            let left_out = tiers::quick(run);
            let has_passed = run.finish()?;
            if let Some(left_out) = left_out {
                println!("\n{left_out}");
            }
            return Ok(has_passed);
        }
        ["test", tier @ ..] => test(run, tier)?,
        ["long"] => long::all(run, Behavior::Sample),
        ["long", parts @ ..] => long::some(run, parts)?,
        ["full"] => full::PARTS.iter().for_each(|(_, part)| part(run)),
        ["full", names @ ..] => {
            let parts: Result<Vec<_>, _> = names.iter().copied().map(full::part).collect();
            for part in parts? {
                part(run);
            }
        }
        ["new-seeds"] => full::new_seeds(run),
        ["freeze", commit] => releases::freeze(run, commit),
        ["plant"] => plant::all(run, ""),
        ["plant", text] => plant::all(run, text),
        ["needs"] => needs::install(&[STORES, &["alerts", "partitions"]].concat())?,
        ["report"] if !run.has_journal() => {
            return Err("`report` sums up the other commands of .ci/run, so run that".to_owned());
        }
        ["report"] => {
            skips::check_gate(run);
            caps::check(run);
            return Ok(run.summarize());
        }
        _ => {
            return Err(format!(
                "unknown command `{}`\n\n{HELP}",
                arguments.join(" ")
            ));
        }
    }
    run.finish()
}

fn test(run: &Run, tier: &[&str]) -> Result<(), String> {
    match tier {
        ["all"] => {
            lints::all(run);
            tiers::stores(run, Behavior::Sample);
            skips::check_gate(run);
        }
        ["lints"] => lints::all(run),
        ["promises"] => promises::all(run),
        ["stores"] => tiers::stores(run, Behavior::Sample),
        ["weight"] => weight::check_budget(run),
        ["windows"] => windows::test(run),
        ["memory"] => tiers::memory(run),
        [store] if *store == "file" || STORES.contains(store) => tiers::store(run, store),
        _ => {
            return Err(format!(
                "unknown tests `{}`; there are all, lints, promises, stores, weight, windows, memory, file, {}",
                tier.join(" "),
                STORES.join(", ")
            ));
        }
    }
    Ok(())
}
