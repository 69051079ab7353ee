//! Tests `revoke --token`, and tests revoking a suspended lock.

use std::future::pending;
use std::time::Duration;

use distlock::__private::lock_token;
use distlock::{LockError, Schedule};

use super::operating::{json_of, run};
use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// Runs `show`, and returns the holders' tokens from its output.
async fn shown_tokens(server: &Server, key: &str) -> Vec<String> {
    let shown = run(server, &format!("show {key}")).await.stdout;
    let table = shown.lines().skip_while(|line| !line.ends_with("TOKEN"));
    let rows = table.skip(1).take_while(|line| !line.is_empty());
    rows.map(|row| row.rsplit(' ').next().unwrap().to_owned())
        .collect()
}

async fn revoked_tokens(locks: &LockManager, key: &str) -> Vec<String> {
    let holders = locks.status(key).await.unwrap().holders.into_iter();
    let revoked = holders.filter(|holder| holder.is_revoked);
    revoked.filter_map(|holder| holder.token).collect()
}

#[tokio::test]
async fn revoking_by_token_waits_for_that_holder_and_leaves_the_others_alone() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let stuck = locks.lock("k").permits(3).acquire().await.unwrap();
    let _healthy = locks.lock("k").permits(3).acquire().await.unwrap();
    let token = lock_token(stuck.lease()).to_owned();
    assert!(shown_tokens(&server, "k").await.contains(&token));

    let line = format!("revoke k --wait --token {token}");
    let mut child = distlock(&server.url(), &line).spawn().unwrap();
    let said = next_line(&mut child).await;
    assert!(said.contains("Only the holder below"), "{said}");
    assert!(said.contains("doesn't reset a rate limit"), "{said}");
    assert_eq!(revoked_tokens(&locks, "k").await, [token]);

    // Check that `revoke` is still waiting. Run `show` first, so that a `revoke` that wrongly
    // stopped waiting has time to exit.
    assert_eq!(shown_tokens(&server, "k").await.len(), 2);
    assert!(child.try_wait().unwrap().is_none());

    drop(stuck);
    assert_eq!(ended(child).await.code, Some(0));
    assert_eq!(shown_tokens(&server, "k").await.len(), 1);
}

#[tokio::test]
async fn an_unknown_or_empty_token_revokes_nothing() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let _held = locks.lock("k").acquire().await.unwrap();
    let other = locks.lock("other").acquire().await.unwrap();

    for (token, expected, advice) in [
        (lock_token(other.lease()), 1, "run `distlock show`"),
        ("null", 1, "nothing was revoked"),
        ("", 2, "check that the variable is set"),
        (" ", 2, "check that the variable is set"),
    ] {
        let ended = output(distlock(&server.url(), "revoke k --wait --token").arg(token)).await;
        let said = ended.stdout + &ended.stderr;
        assert_eq!(ended.code, Some(expected), "`{token}`: {said}");
        assert!(said.contains(advice), "`{token}`: {said}");
    }
    for key in ["k", "other"] {
        assert_eq!(revoked_tokens(&locks, key).await, [""; 0]);
    }
}

#[tokio::test]
async fn revoke_accepts_a_quoted_token_copied_from_the_json_output() {
    let server = Server::start().await;
    let _held = connect(&server).await.lock("k").acquire().await.unwrap();
    let token = &json_of(&server, "show k").await["holders"][0]["token"];

    let json = json_of(&server, &format!("revoke k --token {token}")).await;
    assert_eq!(&json["revoked"][0]["token"], token);
}

#[tokio::test]
async fn a_running_job_can_be_revoked_by_its_token() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let never_ends = |_| pending::<Result<(), LockError>>();
    let each_second = Schedule::every(Duration::from_secs(1));
    tokio::spawn(locks.lock("job").schedule(each_second, never_ends));
    eventually("the run", async || {
        let job = locks.job_status("job").await.unwrap();
        job.is_some_and(|job| job.running.is_some())
    })
    .await;

    let tokens = shown_tokens(&server, "job").await;
    let ended = run(&server, &format!("revoke job --token {}", tokens[0])).await;
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    assert_eq!(revoked_tokens(&locks, "job").await, tokens);
}

#[tokio::test]
async fn revoking_a_suspended_lock_frees_it_immediately() {
    let server = Server::start().await;
    let locks = connect(&server).await;

    for with_token in [false, true] {
        let guard = locks.lock("k").acquire().await.unwrap();
        let ticket = guard.suspend(HOUR).await.unwrap();
        let shown = run(&server, "show k").await.stdout;
        assert!(shown.starts_with("`k` is suspended"), "{shown}");

        let mut revoke = distlock(&server.url(), "revoke k --wait");
        if with_token {
            revoke.arg("--token").args(shown_tokens(&server, "k").await);
        }
        let Ended { code, stdout, .. } = output(&mut revoke).await;

        assert!(code == Some(0) && stdout.contains("free now"), "{stdout}");
        assert!(!locks.status("k").await.unwrap().is_held());
        let resumed = locks.lock("k").resume(ticket).acquire().await;
        assert!(matches!(resumed, Err(LockError::InvalidTicket { .. })));
    }
}
