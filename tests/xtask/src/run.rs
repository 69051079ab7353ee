//! Runs steps, and prints how long each took.

use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::{self, ScopedJoinHandle};
use std::time::Instant;

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
pub(crate) const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target");

/// A name, and a command as a shell would have it: variables, then `cargo` or a program that cargo has built.
pub(crate) type Step<'a> = (&'a str, &'a str);

/// Runs steps in their order, on this terminal.
pub(crate) fn in_order(steps: &[Step<'_>]) -> Result<(), String> {
    steps.iter().try_for_each(|(name, line)| {
        println!("==> {name}: {line}");
        timed(name, || succeed(&mut command(line)))
    })
}

/// Runs `foreground` on this terminal, and meanwhile `background` in order.
pub(crate) fn side_by_side(
    foreground: impl FnOnce() -> Result<(), String> + Send,
    background: &[Step<'_>],
) -> Result<(), String> {
    thread::scope(|scope| {
        let background = || background.iter().try_for_each(|step| quietly(*step));
        join(vec![scope.spawn(foreground), scope.spawn(background)])
    })
}

pub(crate) fn at_once(steps: &[Step<'_>]) -> Result<(), String> {
    thread::scope(|scope| join(steps.iter().map(|step| scope.spawn(|| quietly(*step))).collect()))
}

fn join(threads: Vec<ScopedJoinHandle<'_, Result<(), String>>>) -> Result<(), String> {
    let errors =
        threads.into_iter().filter_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)).err());
    errors.reduce(|one, other| format!("{one}\n{other}")).map_or(Ok(()), Err)
}

/// Shows a step's output only if it fails.
fn quietly((name, line): Step<'_>) -> Result<(), String> {
    timed(name, || match captured(&mut command(line))? {
        (true, _) => Ok(()),
        (false, output) => Err(format!("{line}\n{output}")),
    })
}

/// Runs a command on this terminal.
pub(crate) fn succeed(command: &mut Command) -> Result<(), String> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{}: {status}", command.get_program().display())),
        Err(why) => Err(format!("{} can't be started: {why}", command.get_program().display())),
    }
}

pub(crate) fn runs(program: &str, argument: &str) -> bool {
    Command::new(program).arg(argument).output().is_ok_and(|output| output.status.success())
}

/// Returns whether a command succeeded, and all that it printed.
pub(crate) fn captured(command: &mut Command) -> Result<(bool, String), String> {
    let output =
        command.output().map_err(|why| format!("{} can't be started: {why}", command.get_program().display()))?;
    Ok((output.status.success(), String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned()))
}

pub(crate) fn timed(name: &str, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let (begin, outcome) = (Instant::now(), work());
    println!(
        "\n==> {name}: {} after {:.0} s",
        if outcome.is_ok() { "passed" } else { "FAILED" },
        begin.elapsed().as_secs_f64()
    );
    outcome.map_err(|why| format!("`{name}` failed: {why}"))
}

pub(crate) fn command(line: &str) -> Command {
    let variables = line.split(' ').map_while(|word| word.split_once('='));
    let mut words = line.split(' ').skip(variables.clone().count());
    let mut command = match words.next() {
        Some("cargo") | None => cargo(),
        Some(program) => Command::new(built().join(program)),
    };
    command.current_dir(ROOT).args(words).envs(variables);
    command
}

/// Cargo sets CARGO for what it runs, so that the same toolchain is used again.
pub(crate) fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // These describe xtask itself. Build scripts watch them, so they would rebuild what a plain `cargo test` has built.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// The folder of the programs that cargo builds, this one among them.
fn built() -> PathBuf {
    std::env::current_exe().ok().and_then(|this| this.parent().map(Path::to_owned)).unwrap_or_default()
}
