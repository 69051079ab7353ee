//! Tests that with `--drain`, the first SIGTERM lets the running command finish.
//!
//! Several test scripts call `cat`, which keeps them running until the `ended` helper closes their
//! standard input.

use std::time::Duration;

use distlock::JobOutcome;
use harness::proxy::{Proxy, Trip};

use super::interrupted::{IDEMPOTENT, TIDY, is_done, outcomes};
use super::*;

const SCHEDULE: &str = "schedule job --drain --every 1s --attempts 3";

#[tokio::test]
async fn a_run_that_finishes_while_draining_succeeds_or_fails_based_on_its_exit_code() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    for code in [0, 3] {
        let key = format!("exit:{code}");
        let options = format!("{key} {IDEMPOTENT} --drain --at-most-once --definite 3");
        let (mut child, _) =
            script(&server.url(), &options, &format!("echo; cat; exit {code}")).await;

        drain(&mut child).await;

        assert_eq!(ended(child).await.code, Some(code));
        assert!(locks.doubt(&key).await.unwrap().is_none(), "{key}");
        assert_eq!(is_done(&server, &key).await, code == 0, "{key}");
    }
}

#[tokio::test]
async fn a_draining_scheduler_finishes_the_current_run_and_does_not_start_another() {
    for (exit, outcome) in [(0, JobOutcome::Succeeded), (3, JobOutcome::Failed)] {
        let server = Server::start().await;
        // The script sleeps for longer than `--kill-after`. By the time it finishes, the job's next
        // run is already due.
        let text = format!("cat; sleep 1; echo finished; exit {exit}");
        let (mut child, _) = scheduled(&server, "--ttl 1h --kill-after 0", &text).await;

        drain(&mut child).await;

        let Ended {
            code,
            stdout,
            stderr,
            ..
        } = ended(child).await;
        assert_eq!((code, stdout.as_str()), (Some(0), "finished\n"));
        assert!(!stderr.contains("interrupt"), "{stderr}");
        assert_eq!(outcomes(&server).await, [outcome]);
    }
}

#[tokio::test]
async fn a_second_signal_interrupts_a_draining_run() {
    let server = Server::start().await;
    for second in [Signal::TERM, Signal::INT, Signal::HUP] {
        let key = second.as_raw().to_string();
        let (mut child, _) =
            script(&server.url(), &format!("{key} {IDEMPOTENT} --drain"), TIDY).await;
        drain(&mut child).await;

        signal_again(&child, second).await;

        assert_eq!(ended(child).await.code, Some(0), "{second:?}");
        assert!(!is_done(&server, &key).await, "{second:?}");
    }
}

/// Ctrl-C is forwarded to the command instead of starting a drain.
#[tokio::test]
async fn sigterm_after_ctrl_c_stops_the_command_without_draining() {
    let text = "trap 'echo INT' INT; echo; while :; do sleep 0.1; done";
    let (mut child, _) = script(MEMORY, "k --drain", text).await;

    kill_process_group(pid(&child), Signal::INT).unwrap();
    assert_eq!(next_line(&mut child).await, "INT");

    signal(&child, Signal::TERM);
    assert_eq!(ended(child).await.signal, Some(Signal::TERM));
}

#[tokio::test]
async fn a_run_interrupted_while_draining_is_repeated_by_the_next_machine() {
    for cause in ["a second signal", "KillMode=control-group"] {
        let server = Server::start().await;
        let (mut child, due) = scheduled(&server, "--ttl 1h", "exec sleep 600").await;
        let supervisor = supervisor(&child).await;
        drain(&mut child).await;

        if cause == "a second signal" {
            signal_again(&child, Signal::TERM).await;
        } else {
            for id in children(supervisor) {
                kill_process(id, Signal::TERM).unwrap();
            }
        }

        let Ended { code, stderr, .. } = ended(child).await;
        assert_eq!(code, Some(0), "{cause}");
        assert!(
            stderr.contains("so it may be repeated"),
            "{cause}: {stderr}"
        );
        assert!(
            !outcomes(&server).await.contains(&JobOutcome::Failed),
            "{cause}"
        );
        let (_next, repeated) = scheduled(&server, "--ttl 1h", "cat").await;
        assert_eq!(repeated, due, "{cause}");
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn losing_the_lock_while_draining_stops_the_run_without_restarting_it() {
    let server = Server::start().await;
    let (mut child, _) = scheduled(&server, "--ttl 8", "exec sleep 600").await;
    drain(&mut child).await;

    output(&mut distlock(&server.url(), "revoke job")).await;

    let Ended { code, stdout, .. } = ended(child).await;
    assert_eq!((code, stdout.as_str()), (Some(0), ""));
    assert!(!outcomes(&server).await.contains(&JobOutcome::Failed));
}

#[tokio::test]
async fn sigterm_cancels_the_wait_for_the_lock_immediately() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let _held = locks.lock("k").acquire().await.unwrap();
    let waiter = distlock(&server.url(), "run k --drain --wait 1h true")
        .spawn()
        .unwrap();
    eventually("the waiter", async || {
        !locks.status("k").await.unwrap().waiters.is_empty()
    })
    .await;

    signal(&waiter, Signal::TERM);

    assert_eq!(ended(waiter).await.signal, Some(Signal::TERM));
}

#[tokio::test]
async fn sigterm_immediately_stops_a_scheduler_that_is_waiting_for_the_next_run() {
    let mut child = distlock(MEMORY, "schedule job --drain --cron @yearly true")
        .spawn()
        .unwrap();
    until_note(&mut child, "next_due").await;

    signal(&child, Signal::TERM);

    assert_eq!(ended(child).await.code, Some(0));
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_run_is_skipped_if_sigterm_arrives_while_its_start_is_being_recorded() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    // The proxy can't release a delayed reply early, so the delay has to be long enough for the
    // test to send its signal.
    proxy.arm(r#""running""#, 0, Trip::LateReply(Duration::from_secs(5)));
    let child = distlock(&proxy.url(), &format!("{SCHEDULE} --ttl 1h echo ran"))
        .spawn()
        .unwrap();
    proxy.tripped(1).await;

    signal(&child, Signal::TERM);

    let Ended { code, stdout, .. } = ended(child).await;
    assert_eq!((code, stdout.as_str()), (Some(0), ""));
    assert!(!outcomes(&server).await.contains(&JobOutcome::Failed));
}

/// Schedules a script and waits for its first run to start. Returns the `distlock` process and the
/// run's scheduled time.
async fn scheduled(server: &Server, options: &str, script: &str) -> (Child, String) {
    let mut child = distlock(&server.url(), &format!("{SCHEDULE} {options} sh -c"))
        .arg(format!("echo $DISTLOCK_DUE; {script}"))
        .spawn()
        .unwrap();
    let due = next_line(&mut child).await;
    (child, due)
}

/// Sends SIGTERM to the process group of `distlock`, and waits until the drain has begun.
async fn drain(child: &mut Child) {
    kill_process_group(pid(child), Signal::TERM).unwrap();
    until_note(child, "waiting for the command to finish").await;
}

async fn signal_again(child: &Child, second: Signal) {
    // Wait briefly, because `distlock` treats a SIGTERM that immediately follows the first one as a
    // duplicate.
    tokio::time::sleep(Duration::from_millis(100)).await;
    signal(child, second);
}
