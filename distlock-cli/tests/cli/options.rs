//! Tests the options of the `run` and `revoke` subcommands.

use std::time::{Duration, Instant};

use distlock::LockManager;

use super::*;

#[tokio::test]
async fn options_after_the_program_name_are_passed_on_even_without_a_double_dash() {
    for (line, printed) in [
        ("run k echo --ttl -v --help", "--ttl -v --help\n"),
        ("run k --ttl PT1M echo -- a b", "-- a b\n"),
        ("run -w 1H k -- echo -- a", "-- a\n"),
        ("run -- -x printenv DISTLOCK_KEY", "-x\n"),
        ("run -- -x -- printenv DISTLOCK_KEY", "-x\n"),
    ] {
        let Ended { stdout, stderr, .. } = output(&mut distlock(MEMORY, line)).await;
        assert_eq!(stdout, printed, "`{line}`: {stderr}");
    }
}

#[tokio::test]
async fn the_command_is_not_run_after_a_usage_error() {
    for (line, said) in [
        ("run -- env echo", "the key is missing"),
        ("schedule --every 1s -- env echo", "the key is missing"),
        ("run -x -- echo", "-- -x"),
        ("run k --tll 1s echo", "--ttl"),
        ("run k --name a echo", "--idempotent"),
        ("run k --max-hold 0 echo", "for no limit"),
        ("run k -E 256 echo", "256"),
    ] {
        let Ended {
            code,
            stdout,
            stderr,
            ..
        } = output(&mut distlock(MEMORY, line)).await;
        assert!(
            code == Some(2) && stdout.is_empty() && stderr.contains(said),
            "`{line}`: {stderr}"
        );
    }
}

#[tokio::test]
async fn quiet_and_conflict_exit_code_flags_only_apply_when_the_command_is_skipped() {
    let server = Server::start().await;
    let _holder = script(&server.url(), "k", "echo; cat").await;
    for (line, expected, is_silent) in [
        ("run k -E 0 echo", 0, false),
        ("run k --wait 0 --quiet echo", 75, true),
        ("run k -q --conflict-exit-code 9 echo", 9, true),
        ("run free -E 0 false", 1, true),
        ("run free -q no-such-program", 127, false),
        ("run once --idempotent 1h true", 0, true),
        ("run once --idempotent 1h -q echo", 0, true),
    ] {
        let Ended {
            code,
            stdout,
            stderr,
            ..
        } = output(&mut distlock(&server.url(), line)).await;
        assert_eq!(
            (code, stdout.as_str(), stderr.is_empty()),
            (Some(expected), "", is_silent),
            "`{line}`: {stderr}"
        );
    }
    let own = output(distlock(&server.url(), "run free -E 0 sh -c").arg("exit 75")).await;
    assert_eq!(own.code, Some(75), "the command's code is no conflict");
}

#[tokio::test]
async fn the_name_option_lets_a_command_share_a_saved_result_with_rust_code() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let server = Server::start().await;
    let locks = LockManager::builder()
        .url(server.url())
        .connect_timeout(HOUR)
        .command_timeout(HOUR)
        .ttl(HOUR);
    let locks = locks.build().await.unwrap();
    let report = |key| locks.lock(key).idempotent(HOUR).name("report");
    report("a")
        .run(async { Ok::<_, distlock::LockError>(42) })
        .await
        .unwrap();
    let skipped = output(&mut distlock(
        &server.url(),
        "run a --idempotent 1h --name report false",
    ))
    .await;
    assert_eq!(skipped.code, Some(0), "{}", skipped.stderr);

    output(&mut distlock(
        &server.url(),
        "run b --idempotent 1h --name report true",
    ))
    .await;
    report("b")
        .run(async { Err::<(), _>(distlock::LockError::NotInstalled) })
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn max_hold_sends_sigterm_and_holds_the_lock_until_the_command_exits() {
    let server = Server::start().await;
    // The script starts with SIGTERM ignored. Only its `sleep` restores the default handling, so
    // the signal terminates `sleep` and the script continues.
    let text = "echo; env --default-signal=TERM sleep 600; echo asked; cat";
    let mut command = Command::new("env");
    command.args([
        "--ignore-signal=TERM",
        BINARY,
        "--url",
        &server.url(),
        "--timeout",
        "60",
        "run",
        "k",
    ]);
    command
        .args(["--max-hold", "5s", "--kill-after", "1h", "sh", "-c", text])
        .kill_on_drop(true);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    assert_eq!(
        [next_line(&mut child).await, next_line(&mut child).await],
        ["", "asked"]
    );
    assert_eq!(
        output(&mut distlock(&server.url(), "run k true"))
            .await
            .code,
        Some(75)
    );
    let Ended { code, stderr, .. } = ended(child).await;
    assert!(
        code == Some(124) && stderr.contains("`--max-hold` allows, so the command was stopped"),
        "{stderr}"
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn max_hold_reports_when_it_leaves_a_key_in_doubt() {
    let server = Server::start().await;
    let run = async |line: &str| output(&mut distlock(&server.url(), line)).await;
    let options = "--idempotent 1h --ttl 1h --max-hold 1s --kill-after 1h";

    let plain = run(&format!("run plain {options} sleep 600")).await;
    assert_eq!(plain.code, Some(124));
    assert!(!plain.stderr.contains("in doubt"), "{}", plain.stderr);
    let shown = run("show plain").await.stdout;
    assert!(
        shown.contains("is free") && !shown.contains("in doubt"),
        "{shown}"
    );

    let once = run(&format!("run k {options} --at-most-once sleep 600")).await;
    assert_eq!(once.code, Some(124));
    assert!(once.stderr.contains("key is in doubt"), "{}", once.stderr);

    let shown = run("show k").await.stdout;
    assert!(
        shown.lines().next().unwrap().contains("in doubt"),
        "{shown}"
    );

    // The advice about in-doubt keys must not be part of the error message saved in the store.
    let saved = shown.split_once("the attempt's error: ").unwrap().1;
    assert!(
        saved.contains("`--max-hold`") && !saved.contains("in doubt"),
        "{saved}"
    );
}

#[tokio::test]
async fn losing_the_lock_prints_a_warning_that_the_key_may_be_in_doubt() {
    let server = Server::start().await;
    let options = "k --idempotent 1h --at-most-once";
    let (child, _) = script(&server.url(), options, "echo; sleep 600").await;

    let revoked = output(&mut distlock(&server.url(), "revoke k")).await;
    assert_eq!(revoked.code, Some(0), "{}", revoked.stderr);

    let Ended { code, stderr, .. } = ended(child).await;
    assert!(
        code == Some(76) && stderr.contains("whether the key is in doubt"),
        "{stderr}"
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn kill_after_sets_the_delay_between_sigterm_and_sigkill() {
    let start = Instant::now();
    let (child, grandchild) = script(
        MEMORY,
        "k --ttl 1h --max-hold 5s --kill-after 11s",
        STUBBORN,
    )
    .await;
    let Ended { code, stderr, .. } = ended(child).await;
    assert!(
        code == Some(124) && stderr.contains("the command was killed"),
        "{stderr}"
    );
    assert!(state(&grandchild) == 'Z' && start.elapsed() >= Duration::from_secs(16));
}

#[tokio::test]
#[ignore = "races a clock"]
async fn revoke_with_the_wait_flag_returns_only_after_the_holder_has_stopped() {
    let server = Server::start().await;
    let (_child, grandchild) = script(&server.url(), "k --ttl 10s --kill-after 1s", STUBBORN).await;
    assert_eq!(
        output(&mut distlock(&server.url(), "revoke --wait k"))
            .await
            .code,
        Some(0)
    );
    assert_eq!(
        (
            state(&grandchild),
            output(&mut distlock(&server.url(), "run k true"))
                .await
                .code
        ),
        ('Z', Some(0))
    );
}
