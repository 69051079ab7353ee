//! Builds and runs the command lines of the steps.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
pub(crate) const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target");

/// Default values for environment variables. A first build is quicker and far smaller without
/// incremental compilation and debug information.
///
/// `CARGO_INCREMENTAL=0` would also override the manifest's settings for the libraries, and Cargo
/// would then rebuild what the quickstart has built.
const DEFAULTS: [(&str, &str); 2] = [
    ("CARGO_PROFILE_DEV_INCREMENTAL", "false"),
    ("CARGO_PROFILE_DEV_DEBUG", "0"),
];

/// Cargo's variable for the folder of its intermediate files. `.ci/run` sets it.
pub(crate) const BUILD_DIR: &str = "CARGO_BUILD_BUILD_DIR";

/// A test program that runs for longer hangs. It is killed, so that the run goes on and shows its log.
const MAX_TEST_MINUTES: u64 = 45;

/// Reads a line as a shell in the repository's root would, but without quotes: variables, a program
/// and its arguments.
pub(crate) fn command(line: &str) -> Command {
    let variables = line
        .split_whitespace()
        .map_while(|word| word.split_once('='));
    let mut words = line.split_whitespace().skip(variables.clone().count());

    let mut command = match words.next() {
        Some("cargo") | None => cargo(),
        Some(path) if path.contains('/') => program(Path::new(ROOT).join(path)),
        Some(name) => program(name),
    };
    command.current_dir(ROOT).args(words).envs(variables);
    command
}

pub(crate) fn cargo() -> Command {
    // Cargo sets CARGO for what it runs, so that the same toolchain is used again.
    program(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Returns a command with the variables of our builds. Some tests call Cargo, so they need them, too.
pub(crate) fn program(path: impl AsRef<Path>) -> Command {
    let mut command = Command::new(path.as_ref());
    command.envs(build_variables());

    // These variables describe xtask itself. Build scripts watch them, so they would rebuild what a
    // plain `cargo test` has built.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Returns the variables that our builds have. With other values, Cargo builds anew.
pub(crate) fn build_variables() -> [(&'static str, String); 2] {
    DEFAULTS.map(|(name, value)| (name, std::env::var(name).unwrap_or_else(|_| value.into())))
}

/// Returns the path of a program that Cargo has built beside this one, for a command line.
pub(crate) fn built(name: &str) -> String {
    let this = std::env::current_exe().unwrap_or_default();
    relative(&this.with_file_name(name))
}

/// Returns a path from the repository's root. A path that is outside or doesn't exist stays as it is.
pub(crate) fn relative(path: &Path) -> String {
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let path = resolved(path);
    let below_root = path.strip_prefix(resolved(Path::new(ROOT)));
    below_root.unwrap_or(&path).display().to_string()
}

/// Shows a command's output only if it fails.
pub(crate) fn quietly(command: &mut Command) -> Result<(), String> {
    let (is_success, output) = captured(command)?;
    if is_success { Ok(()) } else { Err(output) }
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

/// Returns the standard output of a command line.
pub(crate) fn output_of(line: &str) -> Result<String, String> {
    match captured(command(line).stderr(Stdio::inherit()))? {
        (true, output) => Ok(output),
        (false, _) => Err(format!("`{line}` has failed")),
    }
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

/// Like [`captured`], but the output keeps its order, and can be read while the command runs. Its
/// file is named after the `step`.
pub(crate) fn logged(command: &mut Command, step: &str) -> Result<(bool, String), String> {
    let folder = PathBuf::from(TARGET).join("logs");
    let mut words: Vec<_> = step.split([' ', '/', ':']).collect();
    words.retain(|word| !word.is_empty());
    let path = folder.join(words.join("-") + ".log");
    let failed = |why| format!("{}: {why}", path.display());

    fs::create_dir_all(&folder).map_err(failed)?;
    let file = File::create(&path).map_err(failed)?;
    command.stdin(Stdio::null());
    command
        .stdout(file.try_clone().map_err(failed)?)
        .stderr(file);
    let outcome = succeed_in_time(command);

    let output = fs::read(&path).map_err(failed)?;
    let output = String::from_utf8_lossy(&output).into_owned();
    match outcome {
        Ok(()) => Ok((true, output)),
        Err(why) => Ok((false, output + &why)),
    }
}

fn succeed_in_time(command: &mut Command) -> Result<(), String> {
    let failed = |why: std::io::Error| why.to_string();
    let mut child = command.spawn().map_err(failed)?;

    let deadline = Instant::now() + Duration::from_secs(60 * MAX_TEST_MINUTES);
    while Instant::now() < deadline {
        match child.try_wait().map_err(failed)? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(status.to_string()),
            None => std::thread::sleep(Duration::from_millis(100)),
        }
    }

    child.kill().and_then(|()| child.wait()).map_err(failed)?;
    Err(format!("killed after {MAX_TEST_MINUTES} minutes"))
}
