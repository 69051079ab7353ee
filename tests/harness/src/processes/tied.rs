//! Processes that can't outlive the test process.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, geteuid, kill_process, waitid};

use crate::runtime::{on_runtime, runtime};

/// Creates a command for a process that the kernel will kill when the test process exits for any
/// reason.
///
/// `setpriv` (part of util-linux, so always present on Debian) sets the parent-death signal and
/// then execs the program, so the process ID stays the same. Setting the signal ourselves would
/// need `unsafe` code between fork and exec. If `setpriv` isn't installed, the process is only
/// killed when the value that owns it is dropped.
pub fn tied(program: impl AsRef<Path>) -> Command {
    with_privileges(&["--pdeathsig", "KILL"], program.as_ref())
}

/// Like [`tied`], for a program that refuses to run as root. If the test runs as root, the program
/// runs as the user `postgres`.
pub fn tied_as_postgres(program: impl AsRef<Path>) -> Command {
    with_privileges(
        &[as_postgres(), &["--pdeathsig", "KILL"]].concat(),
        program.as_ref(),
    )
}

/// Like [`tied_as_postgres`], but the program isn't killed when the test process exits. Use this
/// for cleanup programs.
pub fn untied_as_postgres(program: impl AsRef<Path>) -> Command {
    with_privileges(as_postgres(), program.as_ref())
}

fn as_postgres() -> &'static [&'static str] {
    if geteuid().is_root() {
        &[
            "--reuid",
            "postgres",
            "--regid",
            "postgres",
            "--clear-groups",
        ]
    } else {
        &[]
    }
}

fn with_privileges(arguments: &[&str], program: &Path) -> Command {
    if !Path::new("/usr/bin/setpriv").exists() {
        return Command::new(program);
    }
    let mut command = Command::new("/usr/bin/setpriv");
    command.args(arguments).arg("--").arg(program);
    command
}

#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) fn on_path(name: &str) -> Option<std::path::PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .find_map(|folder| folder.join(name).canonicalize().ok())
}

/// Spawns the process from a thread that lives as long as the test process. This is necessary
/// because the kernel sends the parent-death signal when the forking *thread* exits, and libtest
/// runs each test on its own thread.
pub async fn spawn(mut command: Command) -> Child {
    on_runtime(async move {
        let what = format!("{command:?}");
        command.spawn().unwrap_or_else(|why| {
            panic!("can't start {what}: {why} (`cargo xtask needs` installs it)")
        })
    })
    .await
}

/// Runs a program to completion, and returns its output.
pub async fn finish(mut command: Command) -> String {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let what = format!("{command:?}");
    let process = spawn(command).await;
    let output = runtime()
        .spawn_blocking(|| process.wait_with_output().unwrap())
        .await
        .unwrap();
    assert!(
        output.status.success(),
        "{what} fails: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Pauses a process with SIGSTOP, and waits until all its threads have stopped.
///
/// Waiting is necessary because the signal wakes only one thread, and the others keep running until
/// that thread is scheduled.
pub fn stop(process: &Child) {
    kill_process(id(process), Signal::STOP)
        .expect("the process is there, since we haven't waited for it yet");
    waitid(WaitId::Pid(id(process)), WaitIdOptions::STOPPED).expect("a child of ours");
}

/// Resumes a paused process with SIGCONT.
pub fn cont(process: &Child) {
    kill_process(id(process), Signal::CONT)
        .expect("the process is there, since we haven't waited for it yet");
}

fn id(process: &Child) -> Pid {
    i32::try_from(process.id())
        .ok()
        .and_then(Pid::from_raw)
        .expect("a process id")
}

/// Kills a process with SIGKILL and reaps it. This only takes milliseconds, even if the process is
/// paused.
pub fn end(process: &mut Child) {
    // Ignore an error, which means that the process has already exited.
    let _ = process.kill();
    let _ = process.wait();
}
