//! Tests the `distlock` binary against each store. Store-independent tests of the binary are in the
//! `distlock-cli` package.

use std::process::{Output, Stdio};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::*;

tests![
    a_running_command_holds_a_lock_that_can_be_shown_and_revoked(Url, Clock),
    an_idempotent_command_is_skipped_until_its_result_is_forgotten(Url, Results),
    the_command_that_forget_prints_restores_the_result(Url, Results),
    a_command_can_run_again_after_a_failure_that_is_known_to_have_had_no_effect(Url, Results),
    an_in_doubt_key_is_reported_and_blocks_later_runs(Url, Results),
    forget_clears_an_in_doubt_key_only_if_the_given_token_matches(Url, Results),
    resolve_saves_a_result_for_an_in_doubt_key(Url, Results),
    forget_requires_force_before_the_settle_time_has_passed(Url, Results),
    the_run_command_shares_a_semaphore_with_library_calls(Url, Shared),
    migrate_reports_the_schema_and_doctor_confirms_the_permissions(Url)
];

fn distlock(cx: &Context, line: &str) -> Command {
    let (url, prefix) = cx.fixture.address(&cx.namespace).unwrap();
    let mut command = Command::new(crate::binary::path());
    command
        .env("DISTLOCK_URL", url)
        .envs(prefix.map(|prefix| ("DISTLOCK_STORE_PREFIX", prefix)));
    command
        .args(["--owner", "command", "--timeout", "60s"])
        .args(line.split(' '))
        .kill_on_drop(true);
    command
}

async fn output(cx: &Context, line: &str, code: i32) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = distlock(cx, line).output().await.unwrap();
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    assert_eq!(status.code(), Some(code), "`{line}`: {text}");
    text
}

async fn json(cx: &Context, line: &str) -> Value {
    // Parse only the first line, because warnings from standard error may follow.
    serde_json::from_str(
        output(cx, &format!("--json {line}"), 0)
            .await
            .lines()
            .next()
            .unwrap(),
    )
    .unwrap()
}

/// Starts a command that runs until its stdin is closed. Returns the process and its fencing token.
async fn running(cx: &Context, options: &str) -> (Child, String) {
    let mut command = distlock(cx, &format!("run {options} -- sh -c"));
    command
        .arg("echo $DISTLOCK_FENCING_TOKEN; cat")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let token = BufReader::new(child.stdout.as_mut().unwrap())
        .lines()
        .next_line()
        .await
        .unwrap();
    (child, token.expect("the command has started"))
}

async fn a_running_command_holds_a_lock_that_can_be_shown_and_revoked(cx: &Context) {
    #[distributed_lock(key = "order:<id>", wait = "60s", fencing_token = token)]
    async fn annotated(id: u32) -> Result<u64, LockError> {
        Ok(token.get())
    }
    let guard = hold(cx.locks.lock("order:42")).await;
    assert!(
        output(cx, "run order:42 -- true", 75)
            .await
            .contains("held by ours")
    );
    let ((mut child, token), ()) =
        tokio::join!(running(cx, "order:42 --ttl 8s --wait 60"), async {
            drop(guard);
        });
    let _input = child.stdin.take();
    assert_eq!(refused(cx.locks.lock("order:42")).await, "command");

    let holder = &json(cx, "list order:").await[0]["holders"][0];
    assert_eq!(
        [&holder["owner"], &holder["mode"], &holder["revoked"]],
        [&json!("command"), &json!("exclusive"), &json!(false)]
    );
    assert!(
        output(cx, "show order:42", 0)
            .await
            .contains(holder["token"].as_str().unwrap())
    );

    assert!(
        output(cx, "revoke order:42", 0)
            .await
            .contains("was revoked")
    );
    let Output { status, stderr, .. } = child.wait_with_output().await.unwrap();
    let said = String::from_utf8(stderr).unwrap();
    assert!(
        status.code() == Some(76) && said.lines().count() == 1 && said.contains("revoked"),
        "{status}: {said}"
    );
    assert!(annotated(42).await.unwrap() > token.parse().unwrap());
    output(cx, "revoke order:42", 1).await;
}

async fn an_idempotent_command_is_skipped_until_its_result_is_forgotten(cx: &Context) {
    output(cx, "run k --idempotent 1h -- false", 1).await;
    assert_eq!(
        output(cx, "run k --idempotent 1h -- echo first", 0).await,
        "first\n"
    );
    assert!(
        output(cx, "run k --idempotent 1h -- false", 0)
            .await
            .contains("skipped the command")
    );
    assert_eq!(json(cx, "forget k").await["forgotten"], true);
    output(cx, "forget k", 1).await;

    cx.locks
        .lock("k")
        .idempotent(TTL)
        .name("pay")
        .run(returns(424_242))
        .await
        .unwrap();
    assert!(
        output(cx, "run k --idempotent 1h -- true", 125)
            .await
            .contains("another request")
    );
    assert!(!output(cx, "show k", 0).await.contains("424242"));
    assert!(output(cx, "show k --result", 0).await.contains("424242"));
}

async fn the_command_that_forget_prints_restores_the_result(cx: &Context) {
    let (url, prefix) = cx.fixture.address(&cx.namespace).unwrap();
    let mut urls = vec![url.clone()];
    if url.starts_with("postgres") {
        // The server trusts its clients, so it ignores the password.
        urls.push(format!("{url}&password=zq").replace("schema=", "prefix="));
    }

    let folder = std::path::Path::new(crate::binary::path())
        .parent()
        .unwrap();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    for url in urls {
        output(cx, "run k --idempotent 1h -- true", 0).await;

        // `forget` only prints the command at a terminal, which `script` provides.
        let mut forget = Command::new("script");
        forget.args(["-qec", "distlock --timeout 60s forget k", "/dev/null"]);
        forget.env("PATH", &path).env("DISTLOCK_URL", &url);
        forget.envs(prefix.as_ref().map(|it| ("DISTLOCK_STORE_PREFIX", it)));
        let screen = forget.stdin(Stdio::null()).output().await.unwrap().stdout;
        let screen = String::from_utf8(screen).unwrap();
        assert!(!screen.contains("password=zq"), "{screen}");

        let line = screen.lines().find(|it| it.contains("| distlock restore"));
        let line = line.expect(&screen).trim();
        let line = line.replace("YOUR_URL", &format!("'{url}'")) + " --timeout 60s";
        let mut restore = Command::new("bash");
        let restored = restore.args(["-c", &line]).env("PATH", &path).output();
        let restored = restored.await.unwrap();
        assert!(restored.status.success(), "{line}: {restored:?}");

        output(cx, "run k --idempotent 1h -- false", 0).await;
    }
}

async fn the_run_command_shares_a_semaphore_with_library_calls(cx: &Context) {
    let _guard = hold(cx.locks.lock("k").permits(2)).await;
    let (child, token) = running(cx, "k --permits 2").await;
    assert_eq!(token, "");
    output(cx, "run k --permits 2 -- true", 75).await;
    assert_eq!(
        output(cx, "list", 0).await.matches("permit of 2").count(),
        2
    );
    assert!(child.wait_with_output().await.unwrap().status.success());
}

async fn migrate_reports_the_schema_and_doctor_confirms_the_permissions(cx: &Context) {
    assert_eq!(
        json(cx, "migrate").await["schema"].as_str(),
        cx.locks.store().capabilities("").schema()
    );
    let Output { status, stdout, .. } = distlock(cx, "doctor --json").output().await.unwrap();
    let report: Value = serde_json::from_slice(&stdout).unwrap();
    let findings = report["findings"].as_array().unwrap();
    assert!(
        findings
            .iter()
            .any(|finding| finding["check"] == "permissions" && finding["severity"] == "ok"),
        "{report}"
    );
    assert_eq!(
        status.success(),
        findings
            .iter()
            .all(|finding| finding["severity"] != "error"),
        "{report}"
    );
}

async fn forget_requires_force_before_the_settle_time_has_passed(cx: &Context) {
    let request = at_most_once::once(cx.locks.lock("k")).recover(TTL, || async { Ok(None) });
    request
        .run(async { Err(LockError::NotInstalled) })
        .await
        .unwrap_err();
    assert!(
        output(cx, "forget k --in-doubt", 75)
            .await
            .contains("`--in-doubt --force`")
    );
    output(cx, "forget k --in-doubt --force", 0).await;

    output(
        cx,
        "run k --idempotent 1s --at-most-once --keep-doubt 30d -- false",
        1,
    )
    .await;
    let doubt = cx.locks.doubt("k").await.unwrap().unwrap();
    assert!(doubt.expires.unwrap() > doubt.since + Duration::from_hours(29 * 24));
}

/// Returns the arguments that run `program` at most once, under the key `job`.
fn run_job(program: &str) -> String {
    format!("run job --idempotent 1h --at-most-once --definite 2,3 -- {program}")
}

/// Runs a program whose failure leaves the key `job` in doubt.
async fn leave_in_doubt(cx: &Context) {
    let failed = output(cx, &run_job("false"), 1).await;
    assert!(failed.contains("its key is in doubt"), "{failed}");
}

async fn a_command_can_run_again_after_a_failure_that_is_known_to_have_had_no_effect(cx: &Context) {
    output(cx, &run_job("/no/such/program"), 127).await;
    output(cx, &run_job("ls /no/such/file"), 2).await;
    leave_in_doubt(cx).await;
}

async fn an_in_doubt_key_is_reported_and_blocks_later_runs(cx: &Context) {
    leave_in_doubt(cx).await;

    let refused = output(cx, &run_job("echo again"), 77).await;
    assert!(
        refused.contains("command started the work") && refused.contains("distlock resolve"),
        "{refused}"
    );

    let other_name = run_job("echo again").replace(" -- ", " --name other -- ");
    let refused = output(cx, &other_name, 77).await;
    assert!(
        refused.contains("in doubt after another request"),
        "{refused}"
    );

    assert_eq!(json(cx, "list --in-doubt").await[0]["key"], "job");
    let doubt = &json(cx, "show job").await["doubt"];
    assert_eq!(doubt["name"], "distlock run");
    assert_eq!(doubt["error"], "the command has ended with the exit code 1");
}

async fn forget_clears_an_in_doubt_key_only_if_the_given_token_matches(cx: &Context) {
    leave_in_doubt(cx).await;
    let doubt = &json(cx, "show job").await["doubt"];
    let token = doubt["token"].as_str().unwrap();

    let other = output(cx, "forget job --in-doubt --token 0", 1).await;
    assert!(
        other.contains("doesn't match the attempt") && other.contains(token),
        "{other}"
    );

    let deleted = output(cx, &format!("forget job --in-doubt --token {token}"), 0).await;
    assert!(
        deleted.contains(token) && deleted.contains("exit code 1"),
        "{deleted}"
    );

    // The key is no longer in doubt, so `resolve` fails and the program can run again.
    output(cx, "resolve job null", 1).await;
    leave_in_doubt(cx).await;
}

async fn resolve_saves_a_result_for_an_in_doubt_key(cx: &Context) {
    leave_in_doubt(cx).await;

    let invalid = output(cx, "resolve job receipt", 2).await;
    assert!(invalid.contains("is not valid JSON"), "{invalid}");
    output(cx, "resolve job null", 0).await;

    let forgotten = output(cx, "forget job --in-doubt", 1).await;
    assert!(forgotten.contains("nothing was deleted"), "{forgotten}");
    let replayed = output(cx, &run_job("false"), 0).await;
    assert!(replayed.contains("has already succeeded"), "{replayed}");
    let listed = output(cx, "list --in-doubt", 0).await;
    assert!(listed.starts_with("no keys are in doubt in "), "{listed}");
}
