//! Fencing tokens on a Redis that loses or spoils its counters, and across processes.

use std::io::Write;
use std::time::Duration;

use distlock::{FencingToken, LockManager, LockRequest, distributed_lock};
use redis::cmd;

use crate::calls::{Failure, brisk, connect, hours_ahead, is_freed, redis_key};
use harness::eventually::{eventually, soon};
use harness::process::{Child, emit};
use harness::server::Server;

const LONG: Duration = Duration::from_secs(60);

#[distributed_lock(key = "k", global, fencing_token = token, lease = lease)]
async fn fenced() -> Result<FencingToken, Failure> {
    assert_eq!(lease.fencing_token(), Some(token), "the body and its lease agree");
    Ok(token)
}

async fn next(manager: &LockManager) -> FencingToken {
    soon("a turn", manager.scope(fenced())).await.unwrap()
}

#[tokio::test]
async fn a_token_rises_with_every_acquisition_whatever_became_of_the_last_one() {
    let server = Server::start().await;
    let (manager, another) = (connect(&server.url()).await, connect(&server.url()).await);
    let fence = format!("{}:fence", redis_key("k"));
    let mut last = next(&manager).await;
    let mut rises = |token: FencingToken, what: &str| {
        assert!(token > last, "{token} after {last}, {what}");
        last = token;
    };
    rises(next(&another).await, "after a release");
    server.query::<()>(&cmd("FLUSHALL")).await.unwrap();
    rises(next(&another).await, "after FLUSHALL");
    assert!(server.del(&fence).await);
    rises(next(&manager).await, "after the helper key was deleted");
    server.restart().await;
    rises(soon("a turn after the restart", retried(&manager)).await, "after a restart without its data");
    rises(next(&another).await, "at the other manager");
    server.set_for(&fence, "1", LONG).await;
    rises(next(&manager).await, "after a failover that lost the last writes");
    server.query::<()>(cmd("SCRIPT").arg("FLUSH")).await.unwrap();
    rises(next(&manager).await, "after SCRIPT FLUSH");
}

async fn retried(manager: &LockManager) -> FencingToken {
    let request = manager.lock("k").fencing_token(true).retry(1_000).backoff(brisk());
    let guard = request.acquire().await.unwrap();
    let token = guard.lease().fencing_token().unwrap();
    guard.release().await.unwrap();
    token
}

#[tokio::test]
async fn without_being_asked_for_no_token_is_minted() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let guard = manager.lock("k").acquire().await.unwrap();
    assert_eq!(guard.lease().fencing_token(), None);
    guard.release().await.unwrap();
    assert_eq!(server.keys().await, Vec::<String>::new());
}

#[tokio::test]
async fn the_last_token_is_kept_for_an_hour_and_a_wrong_one_is_an_error_that_says_which_key_to_delete() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let fence = format!("{}:fence", redis_key("k"));
    next(&manager).await;
    let hour = 60 * 60 * 1_000;
    assert!((hour - 60_000..=hour).contains(&server.pttl(&fence).await));
    let days_ahead = (hours_ahead() + 2 * 24 * 60 * 60 * 1_000_000).to_string();
    for garbage in ["", "abc", "1.5", "-1", "nan", "inf", "9007199254740993", &days_ahead, "1e300"] {
        server.set(&fence, garbage).await;
        for wait in [None, Some(LONG)] {
            let request = manager.lock("k").fencing_token(true);
            let request = if let Some(wait) = wait { request.wait(wait) } else { request };
            let error = request.acquire().await.unwrap_err();
            let told = error.to_string();
            assert!(!error.is_transient() && told.contains(&fence) && told.contains("delete"), "{garbage:?}: {told}");
        }
    }
    assert_eq!(server.get(&fence).await.as_deref(), Some("1e300"), "it was left as it is");
    is_freed(&server, "k").await;
}

/// It was written by somebody else, or the server's clock was wrong for a while.
#[tokio::test]
async fn a_wrong_number_under_one_key_spoils_the_tokens_of_no_other() {
    let server = Server::start().await;
    let (manager, another) = (connect(&server.url()).await, connect(&server.url()).await);
    let fenced = async |manager: &LockManager, key: &str| {
        let guard = manager.lock(key).fencing_token(true).acquire().await?;
        let token = guard.lease().fencing_token().unwrap();
        guard.release().await.map(|()| token.get())
    };
    for wrong in [9_007_199_253_999_990, hours_ahead() + 2 * 24 * 60 * 60 * 1_000_000] {
        server.set(&format!("{}:fence", redis_key("666")), &wrong.to_string()).await;
        for manager in [&manager, &another] {
            let before = fenced(manager, "1").await.unwrap();
            assert!(fenced(manager, "666").await.is_err(), "{wrong} passes for a token");
            let after = fenced(manager, "1").await.unwrap();
            assert!(before < after && after < hours_ahead(), "{after} after {before}, and elsewhere stands {wrong}");
        }
    }
}

/// A role: gets fencing tokens and writes each to a file as the holder, until it is killed.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn fence_in_a_child(arguments: &[&str]) {
    let [url, log, seed] = arguments[..] else { panic!("{arguments:?}") };
    let (manager, mut random) = (connect(url).await, fastrand::Rng::with_seed(seed.parse().unwrap()));
    let file = std::fs::OpenOptions::new().append(true).create(true).open(log).unwrap();
    emit("works", "");
    loop {
        let expires = random.u8(0..20) == 0;
        let request = manager.lock("k").ttl(Duration::from_millis(300)).watchdog(!expires).fencing_token(true);
        let request = match random.u8(0..3) {
            0 => request.retry(100).backoff(brisk()),
            _ => request.wait(LONG),
        };
        let Ok(guard) = request.acquire().await else { continue };
        let token = guard.lease().fencing_token().unwrap();
        if guard.lease().ensure_held().is_ok() {
            // One write each, which is not mixed with another's.
            (&file).write_all(format!("{token}\n").as_bytes()).unwrap();
        }
        if expires {
            guard.lease().lost().await;
        }
        if random.bool() { drop(guard.release().await) } else { drop(guard) }
    }
}

#[tokio::test]
async fn tokens_rise_over_processes_that_crash_and_let_leases_expire() {
    let server = Server::start().await;
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("tokens");
    let spawn = async |seed: u64| {
        let arguments = [&*server.url(), log.to_str().unwrap(), &seed.to_string()];
        let child = Child::spawn("fencing: fence", &arguments).await;
        child.event("works").await;
        child
    };
    let mut children = Vec::new();
    for seed in 0..8 {
        children.push(spawn(seed).await);
    }
    let tokens = || -> Vec<u64> {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.lines().map(|line| line.parse().unwrap()).collect()
    };
    for seed in 8..16 {
        let before = tokens().len();
        eventually("some turns", || async { tokens().len() > before + 100 }).await;
        let victim = usize::try_from(seed % 8).unwrap();
        children[victim] = spawn(seed).await;
    }
    drop(children);
    let tokens = tokens();
    assert!(tokens.len() > 800, "{}", tokens.len());
    let fell = tokens.windows(2).find(|pair| pair[0] >= pair[1]);
    assert_eq!(fell, None, "tokens fell, of {}", tokens.len());
}

#[tokio::test]
async fn a_guarded_write_takes_nothing_that_is_older_than_what_is_there() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let (first, second) = (next(&manager).await, next(&manager).await);
    let set = async |value: &str, token: FencingToken| {
        let mut call = cmd("EVAL");
        call.arg(FencingToken::REDIS_SET).arg(2).arg("v").arg("v:fence").arg(value).arg(token.get());
        server.query::<u8>(&call).await.unwrap() == 1
    };
    assert!(set("one", first).await && set("one again", first).await);
    assert!(set("two", second).await);
    assert!(!set("late", first).await);
    assert_eq!(server.get("v").await.as_deref(), Some("two"));
}

/// Has a lock passed on from one caller of a manager to the next, and returns the tokens of both.
async fn passed_on(manager: &LockManager, first: LockRequest) -> (FencingToken, FencingToken) {
    let guard = first.acquire().await.unwrap();
    let token = guard.lease().fencing_token().unwrap();
    let next = tokio::spawn(manager.lock("k").wait(LONG).fencing_token(true).acquire());
    tokio::task::yield_now().await;
    guard.release().await.unwrap();
    let guard = soon("the next caller", next).await.unwrap().unwrap();
    let passed_on = guard.lease().fencing_token().unwrap();
    guard.release().await.unwrap();
    (token, passed_on)
}

#[tokio::test]
async fn tokens_rise_where_a_lock_is_passed_on_within_a_process() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let fence = format!("{}:fence", redis_key("k"));
    // Ahead of the clock, so that the server knows no better once it has forgotten.
    server.set_for(&fence, &hours_ahead().to_string(), LONG).await;
    let (first, second) = passed_on(&manager, manager.lock("k").wait(LONG).fencing_token(true)).await;
    server.query::<()>(&cmd("FLUSHALL")).await.unwrap();
    let third = next(&manager).await;
    assert!(first < second && second < third, "{first}, {second}, {third}");
}
