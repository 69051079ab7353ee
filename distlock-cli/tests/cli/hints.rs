//! Tests that the command prints its warnings and hints, and that following their advice helps.

use super::*;

/// Runs a command line, checks its exit code, and returns its standard error.
async fn notes(server: &Server, line: &str, code: i32) -> String {
    let ended = output(&mut distlock(&server.url(), line)).await;
    assert_eq!(ended.code, Some(code), "{line}: {}", ended.stderr);
    ended.stderr
}

#[tokio::test]
async fn idempotent_flag_warns_if_its_value_is_a_small_number_without_a_unit() {
    let server = Server::start().await;
    for (time, warns) in [
        ("24", true),
        ("24h", false),
        ("24s", false),
        ("86400", false),
    ] {
        let line = format!("run k{time} --wait 90 --idempotent {time} true");
        let said = notes(&server, &line, 0).await;
        assert_eq!(
            said.matches("add a unit").count(),
            usize::from(warns),
            "{said}"
        );
    }
}

#[tokio::test]
async fn the_hint_for_an_in_doubt_key_explains_how_to_clear_and_prevent_it() {
    let server = Server::start().await;
    let once = "run k --idempotent 1h --at-most-once";
    notes(&server, &format!("{once} false"), 1).await;

    let said = notes(&server, &format!("{once} true"), 77).await;
    assert!(
        said.contains("`distlock forget --in-doubt`") && said.contains("`--definite`"),
        "{said}"
    );

    let unprotected = "run k --ttl 1h --idempotent 1h false";
    let said = notes(&server, unprotected, 77).await;
    assert!(said.contains("`distlock resolve`"), "{said}");
    let said = notes(&server, "run k --ttl 1h false", 1).await;
    assert!(said.contains("warning: `k` is in doubt"), "{said}");

    let said = notes(&server, "forget k", 77).await;
    assert!(said.contains("`distlock forget --in-doubt`"), "{said}");
    notes(&server, "forget k --force", 2).await;

    notes(&server, "forget k --in-doubt", 0).await;
    notes(&server, &format!("{once} --definite 1 false"), 1).await;
    assert!(!notes(&server, unprotected, 1).await.contains("in doubt"));
    notes(&server, &format!("{once} true"), 0).await;
}

#[tokio::test]
async fn only_the_run_subcommand_suggests_the_wait_option() {
    let server = Server::start().await;
    notes(&server, "run k --idempotent 1h --at-most-once false", 1).await;
    let locks = connect(&server).await;
    let _held = locks.lock("k").acquire().await.unwrap();

    assert!(notes(&server, "run k true", 75).await.contains("`--wait`"));
    for line in [
        "resolve k null",
        "forget k",
        "forget k --in-doubt",
        "forget k --in-doubt --force",
    ] {
        let said = notes(&server, line, 75).await;
        assert!(!said.contains("wait`"), "{line}: {said}");
    }
}

#[tokio::test]
async fn using_the_internal_status_key_of_a_job_prints_a_hint_with_the_job_name() {
    let server = Server::start().await;
    let replica = operating::yearly_job(&server, "pay", Ok(())).await;
    replica.shutdown(SOON).await;

    let said = notes(&server, "run pay@status true", 2).await;
    assert!(said.contains("the scheduled job `pay`"), "{said}");

    for line in ["forget pay@status", "forget pay%distlock.job", "forget pay"] {
        let said = notes(&server, line, 2).await;
        assert!(said.contains("run `distlock remove-job`"), "{line}: {said}");
    }
    notes(&server, "remove-job pay", 0).await;
    notes(&server, "remove-job pay", 1).await;
}

#[tokio::test]
async fn a_run_inside_a_run_with_the_same_key_says_so_even_if_it_is_quiet() {
    let server = Server::start().await;
    for (inner, warnings) in [("k --quiet -E 0", 1), ("k --wait 2s", 1), ("other", 0)] {
        let line = format!("run k -- {BINARY} run {inner} true");
        let stderr = output(&mut distlock(&server.url(), &line)).await.stderr;
        assert_eq!(
            stderr.matches("isn't reentrant").count(),
            warnings,
            "{stderr}"
        );
    }
}
