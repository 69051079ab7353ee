//! Tests signals that arrive before the program starts, including when `distlock` is PID 1 in a
//! container.

use harness::proxy::{Proxy, Way};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const SCHEDULE: &str = "schedule job --every 1s echo ran";

#[tokio::test]
async fn a_signal_cancels_a_slow_connection_attempt() {
    for sent in [Signal::TERM, Signal::INT] {
        for (line, expected) in [
            ("run k echo ran", (None, Some(sent))),
            ("list", (None, Some(sent))),
            (SCHEDULE, (Some(0), None)),
        ] {
            let (child, _connection) = connecting(distlock, line).await;

            signal(&child, sent);

            let ended = ended(child).await;
            assert_eq!((ended.code, ended.signal), expected, "{line}");
        }
    }
}

#[tokio::test]
async fn a_signal_cancels_a_slow_connection_attempt_when_distlock_is_pid_1() {
    if !has_namespaces().await {
        return;
    }

    for (line, sent, expected) in [
        ("run k echo ran", Signal::TERM, 143),
        ("run k --drain echo ran", Signal::TERM, 143),
        ("run k --wait 1h echo ran", Signal::TERM, 143),
        ("run k echo ran", Signal::INT, 130),
        ("run k echo ran", Signal::QUIT, 131),
        (SCHEDULE, Signal::TERM, 0),
        (SCHEDULE, Signal::INT, 0),
        ("status --watch", Signal::TERM, 143),
        ("doctor", Signal::TERM, 143),
    ] {
        let (child, _connection) = connecting(as_pid_1, line).await;

        signal_pid_1(&child, sent);

        let Ended { code, stdout, .. } = ended(child).await;
        assert_eq!((code, stdout.as_str()), (Some(expected), ""), "{line}");
    }
}

#[tokio::test]
async fn sigterm_stops_a_waiting_distlock_that_runs_as_pid_1() {
    if !has_namespaces().await {
        return;
    }

    let server = Server::start().await;
    let locks = connect(&server).await;
    let _held = locks.lock("k").acquire().await.unwrap();
    let start = |line: &str| as_pid_1(&server.url(), line).spawn().unwrap();
    let has_waiter = async || !locks.status("k").await.unwrap().waiters.is_empty();

    let waiter = start("run k --wait 1h true");
    eventually("the waiter", has_waiter).await;
    let mut replica = start("schedule job --cron @yearly true");
    until_note(&mut replica, "next_due").await;
    let mut watch = start("list --watch");
    next_line(&mut watch).await;

    for (child, expected) in [(waiter, 143), (replica, 0), (watch, 143)] {
        signal_pid_1(&child, Signal::TERM);
        assert_eq!(ended(child).await.code, Some(expected));
    }
    assert!(!has_waiter().await, "the waiter is still in the queue");
}

#[tokio::test]
async fn draining_works_when_distlock_is_pid_1() {
    if !has_namespaces().await {
        return;
    }

    for line in ["run k", "schedule job --every 1s"] {
        let mut command = as_pid_1(MEMORY, &format!("{line} --drain --ttl 1h sh -c"));
        let mut child = command.arg("echo; cat; echo finished").spawn().unwrap();
        next_line(&mut child).await;

        signal_pid_1(&child, Signal::TERM);
        until_note(&mut child, "waiting for the command to finish").await;

        let Ended { code, stdout, .. } = ended(child).await;
        assert_eq!((code, stdout.as_str()), (Some(0), "finished\n"), "{line}");
    }
}

#[tokio::test]
async fn an_ignored_signal_does_not_cancel_a_slow_connection_attempt() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    proxy.hold(Way::Requests);
    let mut command = Command::new("env");
    command
        .args([
            "--ignore-signal=HUP",
            BINARY,
            "--timeout",
            "60",
            "--url",
            &proxy.url(),
        ])
        .args(SCHEDULE.split(' '))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    eventually("the connection", async || proxy.connections() > 0).await;

    signal(&child, Signal::HUP);
    proxy.pass();

    assert_eq!(next_line(&mut child).await, "ran");
}

/// Starts the command, and returns when it has connected to a server that never answers.
async fn connecting(command: fn(&str, &str) -> Command, line: &str) -> (Child, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let child = command(&url, line).spawn().unwrap();

    let (connection, _) = soon("the connection", listener.accept()).await.unwrap();
    (child, connection)
}

/// Returns a command that runs `distlock` as PID 1 in a new PID namespace. The command passes on
/// `distlock`'s exit code.
fn as_pid_1(url: &str, line: &str) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(["-rpf", "--kill-child", "env", "--default-signal", BINARY])
        .args(line.split(' '))
        .envs([("DISTLOCK_URL", url), ("DISTLOCK_TIMEOUT", "60s")])
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

fn signal_pid_1(unshare: &Child, signal: Signal) {
    kill_process(children(pid(unshare))[0], signal).unwrap();
}
