//! `schedule`, and what `show` tells of a job.

use std::time::Duration;

use distlock::{LockManager, Schedule};

use super::*;

#[tokio::test]
async fn a_function_takes_over_from_a_command_that_a_signal_ends() {
    let server = Server::start().await;
    let mut command = distlock(&server.url(), "schedule job --every 1s --ttl 60 -- sh -c");
    // The signal ends it.
    let mut child = command.arg("echo $DISTLOCK_DUE; sleep 600").spawn().unwrap();
    let due = humantime::parse_rfc3339(&next_line(&mut child).await).unwrap();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let pid = rustix::process::Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(child.wait().await.unwrap().code(), Some(0));
    assert_eq!(locks.job_status("job").await.unwrap().unwrap().last_due, None, "the interruption was saved");

    let job = locks.lock("job").schedule(Schedule::every(Duration::from_secs(1)), |run| async move {
        assert!(run.due >= due);
        Err("no\u{1b} paper")
    });
    let has_failed =
        async || output(&mut distlock(&server.url(), "show job")).await.stdout.contains("failed: no\\u{1b} paper");
    tokio::select! {
        ended = job => panic!("{ended:?}"),
        _ = eventually("`show` to tell of the failure", has_failed) => {}
    }
}

#[tokio::test]
async fn a_wrong_schedule_is_refused() {
    for (line, cause) in [
        ("", "--every"),
        ("--every 1h --tz UTC", "cannot be used with"),
        ("--every 500ms", "whole seconds"),
        ("--cron @daily --tz Berlin", "no time zone"),
        ("--cron 5", "five fields"),
    ] {
        let line = format!("schedule job {line}");
        let Ended { code, stderr, .. } = output(distlock("memory://", line.trim()).args(["--", "true"])).await;
        assert!(code == Some(2) && stderr.contains(cause), "`{line}`: {stderr}");
    }
}
