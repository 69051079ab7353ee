//! Builds and runs the command lines that xtask executes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
pub(crate) const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target");

/// Default values for environment variables. They turn off incremental compilation and debug
/// information, which makes a first build quicker and far smaller.
///
/// We don't use `CARGO_INCREMENTAL=0`, because it would also override the manifest's settings for
/// our libraries. Cargo would then rebuild crates that were already built for the quickstart.
const DEFAULTS: [(&str, &str); 2] = [
    ("CARGO_PROFILE_DEV_INCREMENTAL", "false"),
    ("CARGO_PROFILE_DEV_DEBUG", "0"),
];

/// The Cargo variable that sets the folder for intermediate files. `.ci/run` sets it.
pub(crate) const BUILD_DIR: &str = "CARGO_BUILD_BUILD_DIR";

/// The time limit for a test program. After this long we assume that the program is stuck and kill
/// it, so that the run can show its log and continue.
const MAX_TEST_MINUTES: u64 = 45;

/// Parses a command line that consists of environment variables, a program and its arguments. The
/// command runs in the repository's root. Quoting isn't supported.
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
    // Cargo sets CARGO for the programs that it runs, so this uses the same toolchain.
    program(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Returns a command with our build variables set. Test programs also need these variables, because
/// some tests call Cargo.
pub(crate) fn program(path: impl AsRef<Path>) -> Command {
    let mut command = Command::new(path.as_ref());
    command.envs(build_variables());

    // Remove the variables that Cargo set when it started xtask. Build scripts watch these
    // variables, so passing them on would rebuild crates that a plain `cargo test` has already
    // built.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Returns the environment variables for our builds. All builds must use the same values, or Cargo
/// would rebuild everything.
pub(crate) fn build_variables() -> [(&'static str, String); 2] {
    DEFAULTS.map(|(name, value)| (name, std::env::var(name).unwrap_or_else(|_| value.into())))
}

/// Returns the path of a binary in the same build folder as xtask, for use in a command line.
pub(crate) fn built(name: &str) -> String {
    let this = std::env::current_exe().unwrap_or_default();
    relative(&this.with_file_name(name))
}

/// Makes a path relative to the repository's root. A path that is outside the repository or doesn't
/// exist is returned unchanged.
pub(crate) fn relative(path: &Path) -> String {
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let path = resolved(path);
    let below_root = path.strip_prefix(resolved(Path::new(ROOT)));
    below_root.unwrap_or(&path).display().to_string()
}

/// Runs a command, and shows its output only if it fails.
pub(crate) fn quietly(command: &mut Command) -> Result<(), String> {
    let (is_success, output) = captured(command)?;
    if is_success { Ok(()) } else { Err(output) }
}

/// Runs a command with its output going to this terminal.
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

/// Runs a command, and returns whether it succeeded, along with all of its output.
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

/// Like [`captured`], but writes the output to a log file named after `step`. This preserves the
/// order of stdout and stderr, and lets you read the output while the command runs.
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
