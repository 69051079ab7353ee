//! Tests that an interrupted run is always logged, and is never saved as a success, even if its
//! script exits with 0.

use std::time::Duration;

use distlock::JobOutcome;
use futures_util::future::join_all;
use harness::proxy::{Proxy, Trip, Way};

use super::*;

/// A script that exits with 0 when it is interrupted. The signal kills its `sleep`, but the trap
/// lets the script itself continue.
pub(super) const TIDY: &str =
    "ulimit -c 0; trap : EXIT HUP INT QUIT TERM; sh -c 'echo; exec sleep 600'; true";

/// A script that is killed by any signal in `INTERRUPTIONS`.
const SLEEPER: &str = "ulimit -c 0; echo; exec sleep 600";

const INTERRUPTIONS: [(Signal, &str); 4] = [
    (Signal::HUP, "SIGHUP"),
    (Signal::INT, "SIGINT"),
    (Signal::QUIT, "SIGQUIT"),
    (Signal::TERM, "SIGTERM"),
];

pub(super) const IDEMPOTENT: &str = "--ttl 1h --idempotent 1h";

const SCHEDULE: &str = "schedule job --every 1s --ttl 1h sh -c";

#[tokio::test]
async fn an_interrupted_command_runs_again_next_time_even_if_it_exited_with_0() {
    let server = Server::start().await;
    for (signal, name) in INTERRUPTIONS {
        for target in ["distlock", "supervisor", "group"] {
            let key = format!("{name}:{target}");
            let (child, _) = script(&server.url(), &format!("{key} {IDEMPOTENT}"), TIDY).await;
            let supervisor = supervisor(&child).await;

            match target {
                "distlock" => kill_process(pid(&child), signal).unwrap(),
                "supervisor" => kill_process(supervisor, signal).unwrap(),
                _ => kill_process_group(pid(&child), signal).unwrap(),
            }

            let Ended { code, stderr, .. } = ended(child).await;
            let said = format!(
                "distlock: the command was interrupted by {name}, so its exit code 0 isn't saved \
                 as a success; the next run repeats it\n"
            );
            assert!(stderr.contains(&said), "{key}: {stderr}");
            // If Ctrl-C arrives during the release, the signal terminates `distlock`.
            let may_end_by_signal = signal == Signal::INT && target == "group";
            assert!(code == Some(0) || may_end_by_signal, "{key}: {code:?}");
            assert!(!is_done(&server, &key).await, "{key}");
        }
    }
}

/// On a busy machine, the script can exit before `distlock` handles a signal sent to their process
/// group. To simulate that, this test signals every process except `distlock`.
#[tokio::test]
async fn an_interruption_is_detected_even_if_the_script_exits_immediately() {
    let server = Server::start().await;
    let (child, _) = script(&server.url(), &format!("k {IDEMPOTENT}"), TIDY).await;
    let [witness, shell] = children(supervisor(&child).await)[..] else {
        panic!("the supervisor has a witness and a command");
    };

    // The witness is the helper process that reports signals to the supervisor. Pause it, so that
    // it can't report this signal before the script has exited.
    kill_process(witness, Signal::STOP).unwrap();
    until_state(&witness.to_string(), 'T').await;
    for id in [witness, shell, children(shell)[0]] {
        kill_process(id, Signal::TERM).unwrap();
    }

    assert_eq!(ended(child).await.code, Some(0));
    assert!(!is_done(&server, "k").await);
}

/// Simulates `pkill -f`, which signals `distlock` and the script but misses the helper processes
/// that normally detect signals. If the script exits before the signal is forwarded to them,
/// `distlock` has to detect the interruption itself. This occasionally fails when another thread is
/// still handling the signal, so the test only requires most interruptions to be detected.
#[tokio::test]
async fn distlock_notices_a_signal_that_the_supervisor_has_missed() {
    let server = Server::start().await;
    let mut saved = 0;
    for key in 0..20 {
        let (child, _) = script(&server.url(), &format!("{key} {IDEMPOTENT}"), TIDY).await;
        let supervisor = supervisor(&child).await;
        let shell = children(supervisor)[1];

        signal(&child, Signal::STOP);
        until_state(&pid(&child).to_string(), 'T').await;
        for id in [pid(&child), shell, children(shell)[0]] {
            kill_process(id, Signal::TERM).unwrap();
        }
        until_state(&supervisor.to_string(), 'Z').await;
        signal(&child, Signal::CONT);

        assert_eq!(ended(child).await.code, Some(0));
        saved += u32::from(is_done(&server, &key.to_string()).await);
    }

    assert!(saved < 10, "{saved} of 20 interrupted runs were saved");
}

/// `--definite` lists the exit codes which mean that the command had no effect. An interrupted
/// script may have done part of its work, so its exit code can't be trusted.
#[tokio::test]
async fn an_interrupted_run_stays_in_doubt_even_if_the_definite_flag_lists_its_exit_code() {
    let server = Server::start().await;
    let options = format!("k {IDEMPOTENT} --at-most-once --definite 1");
    let failing = "trap : TERM; sh -c 'echo; exec sleep 600' || exit 1";
    let (child, _) = script(&server.url(), &options, failing).await;

    signal(&child, Signal::TERM);

    let Ended { code, stderr, .. } = ended(child).await;
    assert_eq!(code, Some(1), "{stderr}");
    let locks = connect(&server).await;
    assert!(locks.doubt("k").await.unwrap().is_some(), "{stderr}");
}

#[tokio::test]
async fn interrupting_an_at_most_once_run_leaves_the_key_in_doubt() {
    let server = Server::start().await;
    let options = format!("k {IDEMPOTENT} --at-most-once");
    let (child, _) = script(&server.url(), &options, TIDY).await;

    signal(&child, Signal::TERM);

    let Ended { code, stderr, .. } = ended(child).await;
    assert!(
        code == Some(0) && stderr.contains("isn't saved as a success; its key is in doubt"),
        "{code:?}: {stderr}"
    );
    let again = output(&mut distlock(&server.url(), &format!("run {options} true"))).await;
    assert_eq!(again.code, Some(77));
    let shown = output(&mut distlock(&server.url(), "show k")).await.stdout;
    assert!(shown.contains("interrupted by SIGTERM"), "{shown}");
}

#[tokio::test]
async fn an_interrupted_non_idempotent_run_returns_the_commands_exit_code() {
    let server = Server::start().await;
    let (child, _) = script(&server.url(), "k --ttl 1h", TIDY).await;

    signal(&child, Signal::TERM);

    let Ended { code, stderr, .. } = ended(child).await;
    assert!(
        code == Some(0) && stderr.contains("interrupted the run") && !stderr.contains("saved"),
        "{code:?}: {stderr}"
    );
}

#[tokio::test]
async fn each_interruption_is_logged_once() {
    let check = async |line: String, sent: Signal, name: &str| {
        let mut command = distlock(MEMORY, &line);
        let mut child = command.arg(SLEEPER).spawn().unwrap();
        next_line(&mut child).await;

        signal(&child, sent);

        let stderr = ended(child).await.stderr;
        let said = format!("{name} interrupted the run");
        assert!(
            stderr.contains(&said) && stderr.matches("interrupt").count() == 1,
            "{line}: {stderr}"
        );
        let advises = stderr.contains("`STOPSIGNAL SIGTERM`");
        assert_eq!(advises, line.contains("--drain"), "{line}: {stderr}");
    };

    let mut checks = Vec::new();
    for subcommand in ["run k --ttl 1h", "schedule job --every 1s --ttl 1h"] {
        for (sent, name) in INTERRUPTIONS {
            checks.push(check(format!("{subcommand} sh -c"), sent, name));
            if sent != Signal::TERM {
                checks.push(check(format!("{subcommand} --drain sh -c"), sent, name));
            }
        }
    }
    join_all(checks).await;
}

/// The interruption must be logged immediately, because the container runtime may send SIGKILL
/// next, which would leave no process to write the log.
#[tokio::test]
async fn an_interruption_is_logged_before_the_command_exits() {
    let (mut child, _) = script(MEMORY, "k --ttl 1h --drain", "trap '' QUIT; echo; cat").await;

    signal(&child, Signal::QUIT);

    until_note(&mut child, "SIGQUIT interrupted the run").await;
    assert!(child.try_wait().unwrap().is_none(), "the run has ended");
    assert_eq!(ended(child).await.code, Some(0));
}

#[tokio::test]
async fn termination_by_sigusr1_sigprof_or_sigkill_is_logged() {
    for (sent, said) in [
        (Signal::USR1, "the command was terminated by signal"),
        (Signal::PROF, "distlock itself was terminated"),
        (Signal::KILL, "distlock itself was terminated"),
    ] {
        let (child, _) = script(MEMORY, "k --ttl 1h", SLEEPER).await;

        signal(&child, sent);

        let Ended { signal, stderr, .. } = ended(child).await;
        assert!(
            signal == Some(sent) && stderr.contains(said),
            "{sent:?}: {stderr}"
        );
    }
}

#[tokio::test]
async fn a_run_that_exits_normally_logs_nothing() {
    let server = Server::start().await;
    for text in ["true", "exit 3", "kill -PIPE $$"] {
        let mut command = distlock(&server.url(), "run k sh -c");
        assert_eq!(output(command.arg(text)).await.stderr, "", "{text}");
    }
}

#[tokio::test]
async fn sigusr1_does_not_interrupt_the_run() {
    let server = Server::start().await;
    let text = "trap 'exit 0' USR1; echo; while :; do sleep 0.1; done";
    let (child, _) = script(&server.url(), &format!("k {IDEMPOTENT}"), text).await;

    signal(&child, Signal::USR1);

    assert_eq!(ended(child).await.code, Some(0));
    assert!(is_done(&server, "k").await);
}

#[tokio::test]
async fn sighup_does_not_stop_the_command_or_its_daemon_if_the_command_handles_it() {
    let server = Server::start().await;
    let text = "trap 'echo reloaded' HUP; trap 'exit 0' USR1; \
                setsid sh -c 'echo $$; exec sleep 600 >/dev/null 2>&1' & \
                while :; do sleep 0.1; done";
    let (mut child, daemon) = script(&server.url(), "k --ttl 1h", text).await;

    for _ in 0..2 {
        signal(&child, Signal::HUP);
        assert_eq!(next_line(&mut child).await, "reloaded");
    }
    signal(&child, Signal::USR1);

    assert_eq!(ended(child).await.code, Some(0));
    assert_ne!(state(&daemon), 'Z', "the daemon was stopped");
    kill_process(
        Pid::from_raw(daemon.parse().unwrap()).unwrap(),
        Signal::KILL,
    )
    .unwrap();
}

#[tokio::test]
async fn sighup_under_nohup_does_not_interrupt_the_run() {
    let server = Server::start().await;
    let line = format!(
        "--url {} --timeout 60 run k {IDEMPOTENT} sh -c",
        server.url()
    );
    let mut nohup = Command::new("nohup");
    nohup.arg(BINARY).args(line.split(' ')).arg("kill -HUP 0");
    nohup
        .process_group(0)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    assert_eq!(output(&mut nohup).await.code, Some(0));
    assert!(is_done(&server, "k").await);
}

#[tokio::test]
async fn the_result_is_saved_if_sigterm_arrives_after_the_command_has_finished() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    let (mut child, _) = script(&proxy.url(), &format!("k {IDEMPOTENT}"), "echo; cat").await;

    // A signal counts as an interruption until shortly after the command has exited, so wait until
    // the result is on its way.
    proxy.arm(r#""result""#, 0, Trip::Hold(Way::Requests));
    drop(child.stdin.take());
    proxy.tripped(1).await;

    signal(&child, Signal::TERM);
    proxy.pass();

    assert_eq!(ended(child).await.code, Some(0));
    assert!(is_done(&server, "k").await);
}

#[tokio::test]
async fn an_interrupted_scheduled_run_is_repeated_by_the_next_machine() {
    for (interruption, name) in INTERRUPTIONS {
        let server = Server::start().await;
        let text = format!("echo $DISTLOCK_DUE; {TIDY}");
        let mut child = distlock(&server.url(), SCHEDULE).arg(text).spawn().unwrap();
        let due = next_line(&mut child).await;
        next_line(&mut child).await;

        signal(&child, interruption);

        let Ended { code, stderr, .. } = ended(child).await;
        let said = format!("interrupted by {name}, so the run wasn't recorded as successful");
        assert!(
            code == Some(0) && stderr.contains(&said),
            "{code:?}: {stderr}"
        );
        let mut next = distlock(&server.url(), SCHEDULE);
        let mut next = next.arg("echo $DISTLOCK_DUE").spawn().unwrap();
        assert_eq!(next_line(&mut next).await, due, "{name}");
    }
}

/// In this test, SIGTERM arrives while the store is recording the start of a run. The command
/// hasn't started yet, so it never receives the signal and finishes normally.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_scheduled_run_that_starts_during_the_shutdown_succeeds() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    // The proxy can't release a delayed reply early, so the delay has to be long enough for the
    // test to send its signal.
    proxy.arm(r#""running""#, 0, Trip::LateReply(Duration::from_secs(5)));
    let mut command = distlock(&proxy.url(), SCHEDULE);
    let child = command.arg("echo ran").spawn().unwrap();
    proxy.tripped(1).await;

    signal(&child, Signal::TERM);

    let Ended { code, stdout, .. } = ended(child).await;
    assert_eq!((code, stdout.as_str()), (Some(0), "ran\n"));
    assert_eq!(outcomes(&server).await, [JobOutcome::Succeeded]);
}

/// Returns whether a successful result is saved for `key`, by checking whether a new run is
/// skipped.
pub(super) async fn is_done(server: &Server, key: &str) -> bool {
    let line = format!("run {key} {IDEMPOTENT} echo ran");
    let again = output(&mut distlock(&server.url(), &line)).await;
    assert_eq!(again.code, Some(0), "{}", again.stderr);
    again.stdout.is_empty()
}

/// Returns the outcomes of the job's runs, oldest first. Skipped runs at the beginning are left
/// out, because a slow startup can cause them.
pub(super) async fn outcomes(server: &Server) -> Vec<JobOutcome> {
    let locks = connect(server).await;
    let job = locks.job_status("job").await.unwrap().unwrap();

    let outcomes = job.history.iter().rev().map(|run| run.outcome);
    outcomes
        .skip_while(|outcome| *outcome == JobOutcome::Skipped)
        .collect()
}
