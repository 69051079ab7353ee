//! `run` and its processes.

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncWriteExt;

use super::*;

const MEMORY: &str = "memory://";

/// Prints the id of a grandchild. Neither it nor the shell ends on SIGTERM.
const STUBBORN: &str = "trap '' TERM; sleep 600 & echo $!; wait";

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_raw(child.id().unwrap().cast_signed()).unwrap(), signal).unwrap();
}

/// The letter that `ps` shows, or `Z` for a process that is gone.
fn state(id: &str) -> char {
    let status = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    status.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).unwrap_or('Z')
}

async fn until_state(id: &str, wanted: char) {
    eventually(&format!("process {id} to be {wanted}"), async || state(id) == wanted).await;
}

#[tokio::test]
async fn arguments_streams_and_status_pass_through() {
    let server = Server::start().await;
    let mut command = distlock(&server.url(), "run k -- sh -c");
    let mut child = command
        .args(["cat; printf '%s|' \"$@\" $DISTLOCK_KEY; echo e >&2; exit 3", "sh", "a b", "$HOME;*", "--ttl"])
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b"in|").await.unwrap();
    let Ended { code, stdout, stderr } = ended(child).await;
    assert_eq!((code, stdout.as_str(), stderr.as_str()), (Some(3), "in|a b|$HOME;*|--ttl|k|", "e\n"));
}

#[tokio::test]
async fn locks_in_memory_are_a_warning() {
    for url in [MEMORY, "'Memory:'"] {
        let Ended { code, stderr, .. } = output(&mut distlock("", &format!("run k --url {url} -- true"))).await;
        assert!(code == Some(0) && stderr.contains("excludes nothing outside this process"), "{url}: {stderr}");
    }
}

#[tokio::test]
async fn each_failure_has_its_exit_code() {
    let closed = format!("redis://127.0.0.1:{}", harness::server::free_port());
    for (url, line, code, said) in [
        (MEMORY, "run k -- no-such-program", 127, "`no-such-program` can't be run"),
        (MEMORY, "run k -- /dev/null", 126, "can't be run"),
        (MEMORY, "run k --ttl 1ms -- echo", 2, "100 ms"),
        (MEMORY, "run k --ttl soon -- echo", 2, "is not a duration; write it as in"),
        ("", "run k -- echo", 2, "DISTLOCK_URL"),
        (&closed, "run k -- echo", 125, "could not connect"),
        (&closed, "run k --wait 0.3 -- echo", 125, "could not acquire"),
    ] {
        let Ended { code: found, stdout, stderr } = output(&mut distlock(url, line)).await;
        assert!(found == Some(code) && stdout.is_empty() && stderr.contains(said), "`{line}`: {found:?} {stderr}");
    }
}

#[tokio::test]
async fn signals_reach_the_command() {
    let (mut child, _) = script(MEMORY, "k", "trap 'echo reloaded' USR1; echo; while :; do sleep 0.1; done").await;
    signal(&child, Signal::USR1);
    assert_eq!(next_line(&mut child).await, "reloaded");
    signal(&child, Signal::TERM);
    assert_eq!(ended(child).await.code, Some(128 + 15));
}

#[tokio::test]
async fn an_ignored_signal_stays_ignored() {
    let mut nohup = Command::new("nohup");
    nohup.args([BINARY, "--url", MEMORY, "run", "k", "--", "sh", "-c", "kill -HUP $PPID $$; echo alive"]);
    assert_eq!(output(nohup.stdout(Stdio::piped()).stderr(Stdio::piped())).await.stdout, "alive\n");
}

#[tokio::test]
async fn a_signal_ends_the_wait() {
    let server = Server::start().await;
    let (_holder, _) = script(&server.url(), "k", "echo; cat").await;
    let waiter = distlock(&server.url(), "run k --wait 1h -- echo ran").spawn().unwrap();
    let waits = async || output(&mut distlock(&server.url(), "show k")).await.stdout.contains("WAITER");
    eventually("the waiter", waits).await;
    signal(&waiter, Signal::TERM);
    let Ended { code, stdout, .. } = ended(waiter).await;
    assert_eq!((code, stdout.as_str(), waits().await), (Some(128 + 15), "", false));
}

#[tokio::test]
async fn the_lock_covers_background_processes() {
    let server = Server::start().await;
    let (child, shell) = script(&server.url(), "k", "exec 3<&0; cat <&3 & echo $$; exit 3").await;
    until_state(&shell, 'Z').await;
    eventually("an answer within the wait", async || {
        let code = output(&mut distlock(&server.url(), "run k --wait 1s -- true")).await.code;
        assert!(matches!(code, Some(75 | 125)), "{code:?}");
        code == Some(75)
    })
    .await;
    assert_eq!(ended(child).await.code, Some(3));
}

#[tokio::test]
async fn the_group_ends_with_a_killed_distlock() {
    let (child, grandchild) = script(MEMORY, "k --ttl 1h", STUBBORN).await;
    signal(&child, Signal::KILL);
    until_state(&grandchild, 'Z').await;
}

#[tokio::test]
async fn the_command_ends_also_if_the_supervisor_is_killed() {
    let (child, shell) = script(MEMORY, "k --ttl 1h", "echo $$; exec sleep 600").await;
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", child.id().unwrap())).unwrap();
    let supervisor = children.split_whitespace().find(|id| *id != shell).unwrap();
    kill_process(Pid::from_raw(supervisor.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    signal(&child, Signal::KILL);
    until_state(&shell, 'Z').await;
}

#[tokio::test]
async fn the_group_ends_while_distlock_is_paused() {
    let server = Server::start().await;
    let (child, grandchild) = script(&server.url(), "k --ttl 10s", STUBBORN).await;
    signal(&child, Signal::STOP);
    // Nobody reaps it during the pause.
    let mut next = distlock(&server.url(), &format!("run k --wait 60s -- cat /proc/{grandchild}/stat"));
    let found = output(&mut next).await;
    assert!(found.stdout.contains(") Z ") || found.stderr.contains("No such"), "{}{}", found.stdout, found.stderr);
    signal(&child, Signal::CONT);
    assert_eq!(ended(child).await.code, Some(76));
}

#[tokio::test]
async fn a_loss_ends_the_grace_period() {
    let server = Server::start().await;
    let text = "trap 'echo asked' TERM; echo; while :; do sleep 0.1; echo tick >&2; done";
    let (mut child, _) = script(&server.url(), "k --ttl 20s --verbose", text).await;
    server.kill();
    assert_eq!(next_line(&mut child).await, "asked");
    server.relaunch().await;
    let Ended { code, stderr, .. } = ended(child).await;
    let after_the_loss = stderr.split_once("held_for").map_or("", |(_, rest)| rest);
    assert!(code == Some(76) && after_the_loss.matches("tick").count() < 10, "{code:?}: {stderr}");
}

#[tokio::test]
async fn a_success_is_saved_after_an_outage() {
    let server = Server::start().await;
    let (mut child, _) =
        script(&server.url(), "k --ttl 10m --idempotent 1h --timeout 200ms --wait 60s", "echo; cat").await;
    server.shut_down().await;
    drop(child.stdin.take());
    // The outage has to outlast what a mere release waits for.
    tokio::time::sleep(std::time::Duration::from_secs(7)).await;
    server.relaunch().await;
    assert_eq!(ended(child).await.code, Some(0));
    let again = output(&mut distlock(&server.url(), "run k --idempotent 1h -- echo again")).await;
    assert_eq!((again.code, again.stdout.as_str()), (Some(0), ""));
}

#[tokio::test]
async fn ctrl_c_ends_distlock_by_the_signal() {
    let (mut child, _) = script(MEMORY, "k", "echo; exec sleep 600").await;
    signal(&child, Signal::INT);
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&child.wait().await.unwrap()), Some(Signal::INT.as_raw()));
}

#[tokio::test]
async fn an_outage_asks_first_and_then_kills() {
    let server = Server::start().await;
    let (mut child, _) =
        script(&server.url(), "k --ttl 20s", "trap 'echo asked' TERM; echo; while :; do sleep 0.1; done").await;
    server.freeze();
    assert_eq!(next_line(&mut child).await, "asked");
    assert_eq!(ended(child).await.code, Some(76));
}

#[tokio::test]
async fn the_next_holder_finds_a_revoked_group_gone() {
    let server = Server::start().await;
    let (child, grandchild) = script(&server.url(), "k --ttl 20s", STUBBORN).await;
    assert_eq!(output(&mut distlock(&server.url(), "revoke k")).await.code, Some(0));
    let next = output(&mut distlock(&server.url(), &format!("run k --wait 60s -- test ! -e /proc/{grandchild}"))).await;
    assert_eq!((next.code, ended(child).await.code), (Some(0), Some(76)));
}

#[tokio::test]
async fn a_stopped_command_saves_no_success() {
    let server = Server::start().await;
    let (child, _) =
        script(&server.url(), "k --ttl 6s --idempotent 1h", "trap 'exit 0' TERM; echo; sleep 600 & wait").await;
    output(&mut distlock(&server.url(), "revoke k")).await;
    assert_eq!(ended(child).await.code, Some(76));
    assert_eq!(output(&mut distlock(&server.url(), "run k --idempotent 1h -- echo again")).await.stdout, "again\n");
}

#[tokio::test]
async fn ctrl_z_suspends_both() {
    let (child, shell) = script(MEMORY, "k --ttl 1h", "echo $$; exec cat").await;
    signal(&child, Signal::TSTP);
    until_state(&shell, 'T').await;
    until_state(&child.id().unwrap().to_string(), 'T').await;
    signal(&child, Signal::CONT);
    assert_eq!(ended(child).await.code, Some(0));
}

/// `script` of util-linux provides the terminal. The shell behind the command needs it back. A shell ignores TTIN in `$(..)`.
#[tokio::test]
async fn a_command_can_read_the_terminal() {
    let line =
        format!("(trap '' TTIN; '{BINARY}' --url {MEMORY} run k -- sh -c 'read a; echo got $a'); read b; echo then $b");
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = terminal.kill_on_drop(true).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(b"one\ntwo\n").await.unwrap();
    let stdout = ended(child).await.stdout;
    assert!(stdout.contains("got one") && stdout.contains("then two"), "{stdout}");
}
