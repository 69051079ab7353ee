//! Tests fencing tokens on Redis, especially when their counter is lost or corrupt.

use distlock::FencingToken;

use super::*;

const COUNTER: &str = "lock:{k}:fence";

#[tokio::test]
async fn tokens_keep_increasing_after_data_loss() {
    let server = Server::start().await;
    let next = async || token_of(connect(&server.url()).await.lock("k")).await;
    let first = next().await;
    server.restart().await;
    let second = next().await;
    server.set(COUNTER, "1").await;
    assert!(first < second && second < next().await);
}

#[tokio::test]
async fn a_corrupt_counter_is_reported_and_left_untouched() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let fence = format!("{}:fence", redis_key("k"));
    token_of(manager.lock("k")).await;
    let hour = 60 * 60 * 1_000;
    assert!((hour - 60_000..=hour).contains(&server.pttl(&fence).await));
    let days_ahead = (future_token() + 2 * 24 * 60 * 60 * 1_000_000).to_string();
    for garbage in [
        "",
        "abc",
        "1.5",
        "-1",
        "nan",
        "inf",
        "9007199254740993",
        &days_ahead,
        "1e300",
    ] {
        server.set(&fence, garbage).await;
        for wait in [None, Some(LONG)] {
            let request = manager.lock("k").fencing_token(true);
            let request = if let Some(wait) = wait {
                request.wait(wait)
            } else {
                request
            };
            let error = request.acquire().await.unwrap_err();
            let told = error.to_string();
            assert!(
                !error.is_transient() && told.contains(&fence) && told.contains("delete"),
                "{garbage:?}: {told}"
            );
        }
    }
    assert_eq!(
        server.get(&fence).await.as_deref(),
        Some("1e300"),
        "it was left as it is"
    );
    until_free(&server, "k").await;
}

/// A counter can be corrupt because another program wrote to it, or because the server's clock was
/// wrong for a while.
#[tokio::test]
async fn a_corrupt_counter_does_not_affect_other_keys() {
    let server = Server::start().await;
    let (manager, another) = (connect(&server.url()).await, connect(&server.url()).await);

    for wrong in [
        9_007_199_253_999_990,
        future_token() + 2 * 24 * 60 * 60 * 1_000_000,
    ] {
        server
            .set(&format!("{}:fence", redis_key("666")), &wrong.to_string())
            .await;
        for manager in [&manager, &another] {
            let before = token_of(manager.lock("1")).await;
            assert!(
                manager
                    .lock("666")
                    .fencing_token(true)
                    .acquire()
                    .await
                    .is_err(),
                "{wrong} passes for a token"
            );
            let after = token_of(manager.lock("1")).await;
            assert!(
                before < after && after < future_token(),
                "{after} after {before}, and elsewhere stands {wrong}"
            );
        }
    }
}

#[tokio::test]
async fn a_fenced_write_rejects_older_tokens() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let (first, second) = (
        token_of(manager.lock("k")).await,
        token_of(manager.lock("k")).await,
    );
    let set = async |value: &str, token: u64| {
        let mut call = cmd("EVAL");
        call.arg(FencingToken::REDIS_SET)
            .arg(2)
            .arg("v")
            .arg("v:fence")
            .arg(value)
            .arg(token);
        server.query::<u8>(&call).await.unwrap() == 1
    };
    assert!(set("one", first).await && set("one again", first).await);
    assert!(set("two", second).await);
    assert!(!set("late", first).await);
    assert_eq!(server.get("v").await.as_deref(), Some("two"));
}

#[tokio::test]
async fn tokens_increase_after_data_loss_even_if_the_lock_was_passed_between_local_callers() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server.set(COUNTER, &future_token().to_string()).await;
    let next = || token_of(manager.lock("k").wait(LONG));
    let (first, second) = tokio::join!(next(), next());
    server.del(COUNTER).await;
    assert!(first < second && second < next().await);
}

#[tokio::test]
async fn a_nested_multi_key_call_advances_the_fencing_counters_of_both_keys() {
    for (ahead, behind) in [("a", "b"), ("b", "a")] {
        let (server, last) = (Server::start().await, future_token());
        server
            .set(&format!("{}:fence", redis_key(ahead)), &last.to_string())
            .await;
        let manager = connect(&server.url()).await;
        let token = manager
            .scope(manager.lock("b").run(nested_token()))
            .await
            .unwrap();
        assert!(last < token && token < token_of(connect(&server.url()).await.lock(behind)).await);
    }
}

#[distlock::distributed_lock(keys = ["a", "b"], global, wait = LONG, fencing_token = token)]
async fn nested_token() -> Result<u64, LockError> {
    Ok(token.get())
}
