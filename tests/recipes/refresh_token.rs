//! Tests the recipe for OAuth tokens, with a provider that accepts each refresh token only once.

use std::cell::Cell;

use distlock::LockManager;
use distlock::test_util::crash_at_each_await;

use crate::fixture::*;

sample!("refresh-an-oauth-token-1");

const KEY: &str = "oauth:7";

thread_local! {
    /// The serial number of the tokens that the provider issued last.
    static ISSUED: Cell<u32> = const { Cell::new(0) };
    /// The serial number of the tokens in the database.
    static SAVED: Cell<u32> = const { Cell::new(0) };
}

/// Returns the tokens with this serial number. Only the initial tokens (number 0) are expired.
fn tokens(number: u32) -> Tokens {
    Tokens {
        access: format!("access-{number}"),
        refresh: format!("refresh-{number}"),
        expires_at: SystemTime::now() + Duration::from_hours(24) * number,
    }
}

mod database {
    use super::{SAVED, Tokens, record, seconds, tokens};

    pub(super) async fn load_tokens(_account: u64) -> anyhow::Result<Tokens> {
        let saved = SAVED.get();
        record(format!("load with {:?}", distlock::test_util::held_keys()));
        seconds(1).await;
        Ok(tokens(saved))
    }

    pub(super) async fn replace_tokens(
        _account: u64,
        _old: &Tokens,
        tokens: &Tokens,
    ) -> anyhow::Result<()> {
        seconds(1).await;
        SAVED.set(tokens.refresh.trim_start_matches("refresh-").parse()?);
        Ok(())
    }
}

mod provider {
    use super::{ISSUED, Tokens, record, seconds, tokens};

    pub(super) async fn refresh(token: &str) -> anyhow::Result<Tokens> {
        record(format!("provider {token}"));
        anyhow::ensure!(token == tokens(ISSUED.get()).refresh, "invalid_grant");
        ISSUED.set(ISSUED.get() + 1);

        let new = tokens(ISSUED.get());
        seconds(1).await;
        Ok(new)
    }
}

async fn request(locks: &LockManager) -> Result<String, String> {
    let token = locks.scope(access_token(7)).await;
    token.map_err(|error| error.to_string())
}

/// Waits until a call starts its second database read.
async fn second_read() {
    until(&format!("load with {:?}", [KEY])).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_on_two_instances_refresh_the_token_only_once() {
    let (store, locks) = start().await;
    let other = replica(&store).await;

    let (first, second) = tokio::join!(request(&locks), request(&other));
    assert_eq!([first.unwrap(), second.unwrap()], ["access-1"; 2]);
    assert_eq!(effects("provider").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_fresh_token_is_returned_without_locking() {
    let (store, locks) = start().await;
    SAVED.set(1);
    store.fail(u32::MAX);
    assert_eq!(request(&locks).await.unwrap(), "access-1");
}

#[tokio::test(start_paused = true)]
async fn no_token_is_saved_in_the_store() {
    let (_, locks) = start().await;
    request(&locks).await.unwrap();
    assert!(locks.status(KEY).await.unwrap().result.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_token_refresh_completes_even_if_the_client_disconnects() {
    let (_, locks) = start().await;
    drop_at(until("provider"), request(&locks)).await;

    assert_eq!(SAVED.get(), 0, "the client disconnected too late");
    assert_eq!(request(&locks).await.unwrap(), "access-1");
}

#[tokio::test(start_paused = true)]
async fn a_refreshed_token_is_saved_even_if_the_lock_is_lost_during_the_refresh() {
    let (store, locks) = start().await;
    let lose = async {
        until("provider").await;
        assert!(store.lose(KEY));
    };
    let (token, ()) = tokio::join!(request(&locks), lose);

    assert_eq!(token.unwrap(), "access-1");
    assert_eq!(SAVED.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_refresh_starts_after_the_lock_is_lost() {
    let (store, locks) = start().await;
    let lose = async {
        second_read().await;
        assert!(store.lose(KEY));
    };
    let (token, ()) = tokio::join!(request(&locks), lose);

    assert!(token.is_err());
    assert_eq!(effects("provider"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_request_succeeds_after_the_previous_lock_holder_crashed() {
    let (store, locks) = start().await;
    crash_at(second_read(), &store, KEY, access_token(7)).await;
    assert_eq!(request(&locks).await.unwrap(), "access-1");
}

#[tokio::test(start_paused = true)]
async fn the_token_is_lost_only_if_a_crash_happens_between_refresh_and_save() {
    start().await;
    let mut outcomes = Vec::new();
    crash_at_each_await(async |store| {
        ISSUED.set(0);
        SAVED.set(0);
        store.crash(|_| access_token(7)).await;

        let is_unsaved = ISSUED.get() != SAVED.get();
        outcomes.push((is_unsaved, request(&replica(&store).await).await));
    })
    .await;

    outcomes.dedup();
    let works = (false, Ok("access-1".to_owned()));
    let is_lost = (true, Err("invalid_grant".to_owned()));
    assert_eq!(outcomes, [works.clone(), is_lost, works]);
}
