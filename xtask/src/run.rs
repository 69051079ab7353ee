//! Runs steps, and prints how long each took.

use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::{self, ScopedJoinHandle};
use std::time::Instant;

use crate::needs;

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
pub(crate) const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target");

/// A name, and a command as a shell would have it: variables, then `cargo`, a program that cargo
/// has built, or a tool of `needs`.
pub(crate) type Step<'a> = (&'a str, &'a str);

/// Runs steps in their order, on this terminal.
pub(crate) fn in_order(steps: &[Step<'_>]) -> Result<(), String> {
    steps.iter().try_for_each(|(name, line)| {
        // A list of tests is too long to show.
        println!(
            "==> {name}: {}",
            line.split(" --exact ").next().unwrap_or(line)
        );
        timed(name, || succeed(&mut command(line)))
    })
}

/// Runs steps in their order, at a low priority.
pub(crate) fn in_background(steps: &[Step<'_>]) -> Result<(), String> {
    steps
        .iter()
        .try_for_each(|(name, line)| timed(name, || quietly(&mut command_with(Some("nice"), line))))
}

pub(crate) fn side_by_side(
    first: impl FnOnce() -> Result<(), String> + Send,
    second: impl FnOnce() -> Result<(), String> + Send,
) -> Result<(), String> {
    thread::scope(|scope| join(vec![scope.spawn(first), scope.spawn(second)]))
}

pub(crate) fn at_once(steps: &[Step<'_>]) -> Result<(), String> {
    let run = |(name, line): Step<'_>| timed(name, || quietly(&mut command(line)));
    thread::scope(|scope| {
        join(
            steps
                .iter()
                .map(|step| scope.spawn(|| run(*step)))
                .collect(),
        )
    })
}

fn join(threads: Vec<ScopedJoinHandle<'_, Result<(), String>>>) -> Result<(), String> {
    let errors = threads.into_iter().filter_map(|thread| {
        thread
            .join()
            .unwrap_or_else(|panic| resume_unwind(panic))
            .err()
    });
    errors
        .reduce(|one, other| format!("{one}\n{other}"))
        .map_or(Ok(()), Err)
}

/// Shows a command's output only if it fails. Otherwise it shows the lines that begin with `NOTE`,
/// such as repeats and excuses.
pub(crate) fn quietly(command: &mut Command) -> Result<(), String> {
    let (is_success, output) = captured(command)?;
    if !is_success {
        return Err(format!("{command:?}\n{output}"));
    }
    print!(
        "{}",
        output
            .split_inclusive('\n')
            .filter(|line| line.starts_with("NOTE "))
            .collect::<String>()
    );
    Ok(())
}

/// Runs a command on this terminal.
pub(crate) fn succeed(command: &mut Command) -> Result<(), String> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{}: {status}", command.get_program().display())),
        Err(why) => Err(format!(
            "{} can't be started: {why}",
            command.get_program().display()
        )),
    }
}

pub(crate) fn runs(program: &str, argument: &str) -> bool {
    Command::new(program)
        .arg(argument)
        .output()
        .is_ok_and(|output| output.status.success())
}

/// Returns whether a command succeeded, and all that it printed.
pub(crate) fn captured(command: &mut Command) -> Result<(bool, String), String> {
    let output = command.output().map_err(|why| {
        format!(
            "{} can't be started: {why}",
            command.get_program().display()
        )
    })?;
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned(),
    ))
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
    command_with(None, line)
}

/// `wrapper` is a program that starts the command.
fn command_with(wrapper: Option<&str>, line: &str) -> Command {
    let variables = line.split(' ').map_while(|word| word.split_once('='));
    let mut words = line.split(' ').skip(variables.clone().count());
    let program = match words.next() {
        Some("cargo") | None => cargo_program(),
        Some(name) if built().join(name).exists() => built().join(name),
        Some(name) => needs::program(name),
    };
    let mut command = without_own_variables(wrapper.map_or(program.clone(), PathBuf::from));
    if wrapper.is_some() {
        command.arg(program);
    }
    command.current_dir(ROOT).args(words).envs(variables);
    command
}

pub(crate) fn cargo() -> Command {
    without_own_variables(cargo_program())
}

/// Cargo sets CARGO for what it runs, so that the same toolchain is used again.
fn cargo_program() -> PathBuf {
    std::env::var_os("CARGO").map_or_else(|| "cargo".into(), PathBuf::from)
}

/// Cargo's variables describe xtask itself. Build scripts watch them, so they would rebuild what a
/// plain `cargo test` has built.
fn without_own_variables(program: PathBuf) -> Command {
    let mut command = Command::new(program);
    // A first build is quicker and far smaller without incremental compilation and debug
    // information. A panic still names its file and line.
    for name in ["CARGO_INCREMENTAL", "CARGO_PROFILE_DEV_DEBUG"] {
        command.env(name, std::env::var_os(name).unwrap_or_else(|| "0".into()));
    }
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command
}

/// The folder of the programs that cargo builds, this one among them.
fn built() -> PathBuf {
    std::env::current_exe()
        .ok()
        .and_then(|this| this.parent().map(Path::to_owned))
        .unwrap_or_default()
}
