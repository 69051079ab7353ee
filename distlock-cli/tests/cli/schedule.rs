//! Tests `schedule`, and what `show` reports about a job.

use std::time::Duration;

use distlock::Schedule;
use harness::proxy::{Proxy, Way};

use super::*;

#[tokio::test]
async fn a_rust_job_can_take_over_an_interrupted_run_from_the_cli() {
    let server = Server::start().await;
    let mut command = distlock(&server.url(), "schedule job --every 1s --ttl 60 -- sh -c");
    // This script doesn't trap SIGTERM, so the signal below terminates it.
    let mut child = command
        .arg("echo $DISTLOCK_DUE; sleep 600")
        .spawn()
        .unwrap();
    let due = humantime::parse_rfc3339(&next_line(&mut child).await).unwrap();
    let locks = connect(&server).await;
    signal(&child, Signal::TERM);
    assert_eq!(child.wait().await.unwrap().code(), Some(0));
    assert_eq!(
        locks.job_status("job").await.unwrap().unwrap().last_due,
        None,
        "the interruption was saved"
    );

    let job =
        locks
            .lock("job")
            .schedule(Schedule::every(Duration::from_secs(1)), |run| async move {
                assert!(run.due >= due);
                Err("no\u{1b} paper")
            });
    let has_failed = async || {
        output(&mut distlock(&server.url(), "show job"))
            .await
            .stdout
            .contains("failed: no\\u{1b} paper")
    };
    tokio::select! {
        ended = job => panic!("{ended:?}"),
        _ = eventually("`show` to tell of the failure", has_failed) => {}
    }
}

#[tokio::test]
async fn reusing_a_job_key_triggers_a_warning_only_if_the_program_is_different() {
    let server = Server::start().await;

    let mut logs = Vec::new();
    for program in ["echo", "/bin/echo other arguments", "echo ./Cargo.toml"] {
        let line = format!("schedule job --every 1s -- {program}");
        let mut child = distlock(&server.url(), &line).spawn().unwrap();
        next_line(&mut child).await;

        signal(&child, Signal::TERM);
        logs.push(ended(child).await.stderr);
    }

    assert!(!logs[..2].concat().contains("same job key"), "{logs:?}");
    assert!(
        logs[2].contains("`echo Cargo.toml` has the same job key as `echo`"),
        "{logs:?}"
    );
}

#[tokio::test]
async fn an_invalid_schedule_is_rejected() {
    for (line, cause) in [
        ("", "--every"),
        ("--every 1h --tz UTC", "cannot be used with"),
        ("--every 500ms", "whole number of seconds"),
        ("--cron @daily --tz Berlin", "not a valid time zone"),
        ("--cron 5", "five fields"),
    ] {
        let line = format!("schedule job {line}");
        let Ended { code, stderr, .. } =
            output(distlock("memory://", line.trim()).args(["--", "true"])).await;
        assert!(
            code == Some(2) && stderr.contains(cause),
            "`{line}`: {stderr}"
        );
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_store_outage_at_startup_or_during_a_run_does_not_count_as_a_job_failure() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    proxy.refuse().await;
    let mut command = distlock(&proxy.url(), "schedule job --every 1s --ttl 8 -- sh -c");
    let script = "trap 'echo stopped; exit 1' TERM; echo $DISTLOCK_DUE; sleep 600 & wait";
    let mut child = command.arg(script).spawn().unwrap();
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines();
    while !notes
        .next_line()
        .await
        .unwrap()
        .unwrap()
        .contains("waiting for the store")
    {}
    proxy.accept().await;
    let due = next_line(&mut child).await;
    proxy.hold(Way::Requests);
    while !notes
        .next_line()
        .await
        .unwrap()
        .unwrap()
        .contains("the run will be repeated")
    {}
    proxy.pass();
    // The `stopped` line is optional, because on a slow machine the command is killed before it can
    // print that line.
    let mut line = next_line(&mut child).await;
    if line == "stopped" {
        line = next_line(&mut child).await;
    }
    assert_eq!(line, due);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_run_that_exceeds_max_hold_is_recorded_as_failed() {
    let server = Server::start().await;
    let mut command = distlock(
        &server.url(),
        "schedule job --every 1s --max-hold 1s --kill-after 0 sleep 600",
    );
    let _child = command.spawn().unwrap();
    let has_failed = async || {
        output(&mut distlock(&server.url(), "show job"))
            .await
            .stdout
            .contains("`--max-hold`")
    };
    eventually("`show` to tell of the failure", has_failed).await;
}

#[tokio::test]
async fn a_command_that_signals_its_own_group_does_not_stop_the_schedule() {
    for kill in ["kill 0", "kill -- -$$"] {
        let mut command = distlock(MEMORY, "schedule job --every 1s bash -c");
        // Make the script wait until its background process has called `exec`, because a child of
        // bash misses any signal that arrives before then.
        let started = r#"until [ "$(</proc/$!/comm)" = sleep ]; do :; done"#;
        let mut child = command
            .arg(format!(
                "trap '{kill}' EXIT; sleep 600 & {started}; echo ran"
            ))
            .spawn()
            .unwrap();
        for _ in 0..3 {
            assert_eq!(next_line(&mut child).await, "ran", "{kill}");
        }
    }
}

#[tokio::test]
async fn a_signal_to_distlocks_process_group_reaches_the_command() {
    let mut child = distlock(MEMORY, "schedule job --every 1s sh -c")
        .arg("echo; exec sleep 600")
        .spawn()
        .unwrap();
    next_line(&mut child).await;
    kill_process_group(pid(&child), Signal::INT).unwrap();
    assert_eq!(ended(child).await.code, Some(0));
}

#[tokio::test]
async fn the_scheduler_logs_the_next_run_time_and_likely_problems_at_startup() {
    let server = Server::start().await;
    let mut command = distlock(
        &server.url(),
        "schedule report --cron @yearly ./no-such-program",
    );
    let mut child = command.env("TZ", "Europe/Berlin").spawn().unwrap();
    let (mut lines, mut notes) = (
        BufReader::new(child.stderr.take().unwrap()).lines(),
        String::new(),
    );
    while !notes.contains("next_due") {
        notes += &soon("a note", lines.next_line()).await.unwrap().unwrap();
    }
    let next_due = "-01-01T00:00:00+00:00[UTC]";
    for part in [
        "TZ is ignored",
        "`./no-such-program` doesn't exist",
        next_due,
    ] {
        assert!(notes.contains(part), "{part}: {notes}");
    }
    for line in ["show report", "list --jobs", "list rep --jobs --json"] {
        let Ended { stdout, .. } = output(&mut distlock(&server.url(), line)).await;
        assert!(
            stdout.contains("report") && stdout.contains(next_due),
            "{line}: {stdout}"
        );
    }
}

#[tokio::test]
async fn a_daemon_that_exits_between_runs_is_reaped() {
    let server = Server::start().await;
    let mut child = distlock(&server.url(), "schedule report --cron @yearly sh -c")
        .arg("setsid sleep 600 >/dev/null 2>&1 & echo $!")
        .spawn()
        .unwrap();
    eventually("a triggered run", async || {
        let trigger = output(&mut distlock(&server.url(), "trigger report --wait")).await;
        trigger.code == Some(0)
    })
    .await;
    let daemon = next_line(&mut child).await;
    kill_process(
        Pid::from_raw(daemon.parse().unwrap()).unwrap(),
        Signal::KILL,
    )
    .unwrap();
    eventually("the end of the zombie", async || stat(&daemon).is_empty()).await;
}
