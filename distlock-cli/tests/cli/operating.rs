//! Tests `status`, `trigger`, `pause` and `resume`, and the output for an empty store.

use std::future::pending;
use std::time::Duration;

use distlock::{LockError, LockManager, Schedule};
use serde_json::{Value, json};

use super::*;

const YEAR: Duration = Duration::from_hours(365 * 24);

pub(super) async fn run(server: &Server, line: &str) -> Ended {
    output(&mut distlock(&server.url(), line)).await
}

pub(super) async fn json_of(server: &Server, line: &str) -> Value {
    serde_json::from_str(&run(server, &format!("{line} --json")).await.stdout).unwrap()
}

/// Starts a yearly job whose runs return `result`, and waits until it is listed.
pub(super) async fn yearly_job(
    server: &Server,
    key: &str,
    result: Result<(), &'static str>,
) -> LockManager {
    let locks = connect(server).await;
    let work = move |_| async move { result };
    tokio::spawn(locks.lock(key).schedule(Schedule::every(YEAR), work));
    eventually("the job", async || {
        !locks.jobs(key).await.unwrap().is_empty()
    })
    .await;
    locks
}

/// Starts a yearly job that immediately makes up for a missed run, and waits until that run has
/// failed.
async fn failed_job(server: &Server, key: &str) -> LockManager {
    let earlier = connect(server).await;
    let save = earlier
        .lock(format!("{key}@status"))
        .idempotent(YEAR)
        .name("work");
    let state = json!({ "schedule": format!("every {}s", YEAR.as_secs()), "since": 1 });
    let state = async { Ok::<_, LockError>(state) };
    save.name("distlock job").run(state).await.unwrap();

    let locks = yearly_job(server, key, Err("no paper")).await;
    eventually("the failure", async || {
        locks.jobs(key).await.unwrap()[0].last_error.is_some()
    })
    .await;
    locks
}

#[tokio::test]
async fn trigger_with_wait_reports_the_outcome_in_its_exit_code() {
    let server = Server::start().await;
    yearly_job(&server, "good", Ok(())).await;
    yearly_job(&server, "bad", Err("no\u{1b} paper")).await;
    for (key, code, text) in [
        ("good", 0, "`good` succeeded on web-1"),
        ("bad", 1, ": no\\u{1b} paper"),
    ] {
        let ended = run(&server, &format!("trigger {key} --wait")).await;
        assert_eq!(ended.code, Some(code), "{}", ended.stderr);
        assert!(ended.stdout.contains(text), "{}", ended.stdout);
    }
    let shown = run(&server, "show good").await.stdout;
    assert!(shown.contains("web-1    succeeded (triggered)"), "{shown}");
    assert_eq!(shown, run(&server, "status good").await.stdout);
    let last = &json_of(&server, "show bad").await["job"]["history"][0];
    assert_eq!(
        [&last["outcome"], &last["triggered"]],
        [&json!("failed"), &json!(true)]
    );
}

#[tokio::test]
async fn trigger_fails_and_leaves_nothing_queued_if_no_scheduler_is_running_the_job() {
    let server = Server::start().await;
    yearly_job(&server, "job", Ok(()))
        .await
        .shutdown(YEAR)
        .await;
    let ended = run(&server, "trigger job").await;
    assert_eq!(ended.code, Some(69));
    assert!(ended.stderr.contains("was withdrawn"), "{}", ended.stderr);
    assert_eq!(
        json_of(&server, "show job").await["job"]["queued"],
        Value::Null
    );
}

#[tokio::test]
async fn a_paused_job_is_shown_as_paused_until_resumed() {
    let server = Server::start().await;
    yearly_job(&server, "job", Ok(())).await;
    for (line, text) in [
        ("pause job", "paused until resumed"),
        ("pause job --for 2h", "paused until 2"),
    ] {
        for line in [line, "status", "show job", "list --jobs"] {
            let Ended { code, stdout, .. } = run(&server, line).await;
            assert!(code == Some(0) && stdout.contains(text), "{line}: {stdout}");
        }
    }
    assert!(
        run(&server, "resume job")
            .await
            .stdout
            .contains("was resumed")
    );
    assert!(
        run(&server, "resume job")
            .await
            .stdout
            .contains("wasn't paused")
    );
    let refused = run(&server, "pause job --for 0").await;
    assert!(
        refused.code == Some(2) && refused.stderr.contains("`--for`"),
        "{}",
        refused.stderr
    );
}

#[tokio::test]
async fn the_output_names_the_store_and_the_prefix_when_nothing_is_found() {
    let server = Server::start().await;
    let address = server.url().replace("redis://", "").replace('/', "");
    for line in [
        "list",
        "list --json",
        "list --jobs",
        "list --in-doubt",
        "status",
        "show k",
        "revoke k",
        "resolve k 7",
        "forget k",
        "forget k --in-doubt",
        "trigger k",
        "pause k",
        "resume k",
        "remove-job k",
    ] {
        for (option, prefix) in [("", "`lock:`"), (" --store-prefix shop:", "`shop:`")] {
            let Ended { stdout, stderr, .. } = run(&server, &format!("{line}{option}")).await;
            let text = stdout + &stderr;
            assert!(
                text.contains(&address) && text.contains(prefix),
                "{line}: {text}"
            );
        }
    }
    let of_url = output(&mut distlock(
        &format!("{}?prefix=a:", server.url()),
        "list",
    ))
    .await;
    assert!(of_url.stdout.contains("prefix `a:`"), "{}", of_url.stdout);
    assert_eq!(run(&server, "pause k").await.code, Some(2));
}

#[tokio::test]
async fn status_reports_each_kind_of_problem_and_exits_with_1() {
    let server = Server::start().await;
    let locks = yearly_job(&server, "triggered", Err("no paper")).await;
    let _held = locks.lock("tenant:acme").acquire().await.unwrap();
    assert_eq!(run(&server, "trigger triggered --wait").await.code, Some(1));
    let well = run(&server, "status").await;
    assert!(
        well.code == Some(0) && well.stdout.contains("tenant:acme"),
        "{}",
        well.stdout
    );

    failed_job(&server, "fails").await;
    let charge = locks
        .lock("order:1")
        .idempotent(YEAR)
        .name("work")
        .at_most_once();
    let _ = charge
        .run(async { Err::<(), _>(LockError::NotInstalled) })
        .await;
    let each_second = || Schedule::every(Duration::from_secs(1));
    let never_ends = |_| pending::<Result<(), String>>();
    tokio::spawn(locks.lock("hangs").schedule(each_second(), never_ends));
    let gone = LockManager::builder()
        .url(server.url())
        .connect_timeout(SOON)
        .command_timeout(SOON);
    let gone = gone.build().await.unwrap();
    let stopped = tokio::spawn(
        gone.lock("stopped")
            .schedule(each_second(), |_| async { Err("") }),
    );
    eventually("the job", async || {
        locks.jobs("stopped").await.unwrap().len() == 1
    })
    .await;
    stopped.abort();

    let expected = json!([
        { "key": "order:1", "problem": "in doubt" },
        { "key": "fails", "problem": "failed" },
        { "key": "hangs", "problem": "hangs" },
        { "key": "stopped", "problem": "overdue" },
    ]);
    eventually("all problems", async || {
        json_of(&server, "status").await["problems"] == expected
    })
    .await;
    let Ended { code, stdout, .. } = run(&server, "status").await;
    assert_eq!(code, Some(1));
    assert!(
        stdout.contains("HANGS, running for") && !stdout.contains("hangs@"),
        "{stdout}"
    );

    // `status` suggests `distlock remove-job` for a job that no process runs anymore. Check that
    // this command clears the alert.
    assert!(stdout.contains("`distlock remove-job KEY`"), "{stdout}");
    let Ended { code, stdout, .. } = run(&server, "remove-job stopped").await;
    assert!(
        code == Some(0) && stdout.contains("was removed"),
        "{stdout}"
    );
    let stdout = run(&server, "status").await.stdout;
    assert!(
        !stdout.contains("stopped") && !stdout.contains("remove-job"),
        "{stdout}"
    );
}

/// If the colliding key was already in use before the job was scheduled, it is still accepted.
#[tokio::test]
async fn a_new_key_that_collides_with_a_future_cron_run_is_rejected() {
    let server = Server::start().await;
    let expect = async |line, code| {
        let ended = run(&server, line).await;
        assert_eq!(ended.code, Some(code), "{line}: {}", ended.stderr);
    };

    // As Unix timestamps, the start of the year 2100 is 4102441200 in Berlin and 4102444800 in UTC.
    let fail = "run pay@4102441200 --idempotent 1h --at-most-once false";
    expect(fail, 1).await;

    let locks = connect(&server).await;
    let yearly = Schedule::cron("@yearly", "Europe/Berlin").unwrap();
    let work = |_| async { Ok::<_, LockError>(()) };
    tokio::spawn(locks.lock("pay").schedule(yearly, work));
    eventually("the job", async || {
        !locks.jobs("pay").await.unwrap().is_empty()
    })
    .await;

    expect("run pay@4102444800 true", 0).await;
    expect(fail, 77).await;
    expect("forget pay@4102441200 --in-doubt --force", 0).await;
    expect(fail, 2).await;
}

#[tokio::test]
async fn an_unreadable_job_does_not_hide_the_others() {
    let server = Server::start().await;
    let _job = yearly_job(&server, "readable", Ok(())).await;
    let stopped = yearly_job(&server, "damaged", Ok(())).await;
    stopped.shutdown(YEAR).await;

    // Replace the job's state with the result of an unrelated call.
    run(&server, "run other --idempotent 1h true").await;
    let client = redis::Client::open(server.url()).unwrap();
    let mut connection = client.get_connection().unwrap();
    let mut rename = redis::cmd("RENAME");
    rename.arg(&["lock:{other}:result", "lock:{damaged@status}:result"]);
    rename.exec(&mut connection).unwrap();

    for (line, code) in [("status", 1), ("list --jobs", 0)] {
        let ended = run(&server, line).await;
        assert_eq!(ended.code, Some(code), "{line}: {}", ended.stderr);
        assert!(ended.stdout.contains("UNREADABLE"), "{}", ended.stdout);
        assert!(!ended.stdout.contains("Nothing"), "{}", ended.stdout);
        assert!(!ended.stdout.contains("no job has"), "{}", ended.stdout);
        assert!(ended.stdout.contains("\nreadable "), "{}", ended.stdout);
    }
}

#[tokio::test]
async fn status_fits_on_one_screen_and_still_shows_the_oldest_lock_and_the_failed_job() {
    let server = Server::start().await;
    let locks = failed_job(&server, "z-fails").await;
    let long = "x".repeat(500);
    let mut guards = vec![locks.lock("oldest").acquire().await.unwrap()];
    for number in 0..100 {
        let job = locks.lock(format!("job:{long}{number}"));
        tokio::spawn(job.schedule(Schedule::every(YEAR), |_| async { Err("") }));
        let charge = locks
            .lock(format!("order:{long}{number}"))
            .idempotent(YEAR)
            .name("work")
            .at_most_once();
        let _ = charge
            .run(async { Err::<(), _>(LockError::NotInstalled) })
            .await;
        guards.push(
            locks
                .lock(format!("{long}{number}"))
                .acquire()
                .await
                .unwrap(),
        );
    }
    eventually("all jobs", async || {
        locks.jobs("").await.unwrap().len() == 101
    })
    .await;
    let screen = run(&server, "status").await.stdout;
    assert!(screen.lines().count() <= 30, "{screen}");
    assert!(screen.lines().all(|line| line.len() <= 120), "{screen}");
    for part in [
        "101 locks are held",
        "\noldest ",
        "100 keys are in doubt",
        "\nz-fails ",
    ] {
        assert!(screen.contains(part), "{part}: {screen}");
    }
}

#[tokio::test]
async fn status_tells_similar_keys_apart_on_a_narrow_screen() {
    let server = Server::start().await;
    let key =
        |tenant| format!("invoices:monthly-statement:region-eu-central:{tenant}:with-attachments");
    let _jobs = [
        yearly_job(&server, &key("acme"), Ok(())).await,
        yearly_job(&server, &key("zenith"), Ok(())).await,
    ];
    let mut status = distlock(&server.url(), "status");
    let screen = output(status.env("COLUMNS", "90")).await.stdout;
    assert!(
        screen.contains("acme") && screen.contains("zenith"),
        "{screen}"
    );
    assert!(screen.lines().all(|line| line.len() <= 90), "{screen}");
}

#[tokio::test]
async fn trigger_can_repeat_a_run_that_was_scheduled_in_the_past() {
    let server = Server::start().await;
    let _job = yearly_job(&server, "report", Ok(())).await;
    // The job runs every 365 days, counted from the Unix epoch, so 1971-01-01 is one of its
    // scheduled times.
    for due in [
        "1971-01-01T00:00:00Z",
        "1971-01-01T01:00:00+01:00[Europe/Berlin]",
        "31536000",
    ] {
        let run = json_of(&server, &format!("trigger report --wait --due {due}")).await;
        assert_eq!(run["run"]["due"], "1971-01-01T00:00:00Z", "{due}");
    }
    let job = json_of(&server, "show report").await;
    assert_eq!(job["job"]["history"].as_array().unwrap().len(), 3);
    for (due, cause) in [
        (
            "1971-01-02T00:00:00Z",
            "the next scheduled time after that is 1972-01-01",
        ),
        ("9000-01-01T00:00:00Z", "in the future"),
        ("1971-01-01", "with a UTC offset"),
    ] {
        let Ended { code, stderr, .. } = run(&server, &format!("trigger report --due {due}")).await;
        assert!(code == Some(2) && stderr.contains(cause), "{due}: {stderr}");
    }
}

#[tokio::test]
async fn trigger_fails_with_an_explanation_if_the_job_has_trigger_polling_disabled() {
    let server = Server::start().await;
    let line = "schedule report --every 365d --trigger-poll off true";
    let _replica = distlock(&server.url(), line).spawn().unwrap();
    eventually("the job", async || {
        json_of(&server, "list --jobs").await != json!([])
    })
    .await;
    let Ended { code, stderr, .. } = run(&server, "trigger report").await;
    assert!(
        code == Some(69) && stderr.contains("`--trigger-poll` off"),
        "{stderr}"
    );
}
