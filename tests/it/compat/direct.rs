//! Tests that call a backend directly.

use std::sync::Mutex;

use distlock::Mode;
use distlock::backend::{
    Acquired, Attempt, Backend, CLAIM, Entry, FORGET, Fencing, Kind, Listener, MemoryBackend,
    PATIENCE, Released, Turn,
};
use futures_util::FutureExt;
use harness::server::Server;

use super::HOUR;

const ANNA: &str = "11111111-1111-4111-8111-111111111111/anna";
const BEN: &str = "22222222-2222-4222-8222-222222222222/ben";
const MANAGER: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

fn entry(value: &str) -> Entry<'_> {
    Entry::new("k", value, HOUR, HOUR)
}

async fn held_by_anna() -> MemoryBackend {
    let backend = MemoryBackend::new();
    assert_eq!(
        backend
            .acquire(entry(ANNA), Attempt::First, &mut None)
            .await
            .unwrap(),
        Acquired::Granted(None)
    );
    backend
}

#[test]
fn queue_timing_constants_are_unchanged() {
    assert_eq!(
        [PATIENCE, CLAIM, FORGET].map(|time| time.as_millis()),
        [1_000, 1_000, 10_000]
    );
}

#[tokio::test]
async fn a_rejected_acquisition_returns_the_holders_value() {
    let answer = held_by_anna()
        .await
        .acquire(entry(BEN).returning_within(HOUR), Attempt::First, &mut None)
        .await;
    assert!(
        matches!(&answer, Ok(Acquired::Held { value, .. }) if value == ANNA),
        "{answer:?}"
    );
}

#[tokio::test]
async fn only_the_holder_can_mint_a_fencing_token() {
    let backend = held_by_anna().await;
    assert!(
        backend
            .mint(&[entry(ANNA).with_fencing(Fencing::ONE)])
            .await
            .unwrap()
            .is_some()
    );
    assert!(
        backend
            .mint(&[entry(BEN).with_fencing(Fencing::ONE)])
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn fencing_tokens_increase_across_single_key_and_multi_key_requests() {
    let backend = MemoryBackend::new();
    let entries =
        ["a", "b"].map(|key| Entry::new(key, ANNA, HOUR, HOUR).with_fencing(Fencing::ONE));
    backend.acquire_all(&entries, &mut None).await.unwrap();
    let mint = async |entries| backend.mint(entries).await.unwrap().unwrap();
    let tokens = [
        mint(&entries[1..]).await,
        mint(&entries).await,
        mint(&entries[..1]).await,
    ];
    assert!(tokens[0] < tokens[1] && tokens[1] < tokens[2], "{tokens:?}");
}

/// Also checks that releasing the same waiter a second time has no effect.
#[tokio::test]
async fn releasing_a_waiter_removes_it_from_the_queue() {
    let (backend, ben) = (held_by_anna().await, entry(BEN).with_waiter(MANAGER));
    assert!(matches!(
        backend.wait(ben, &mut None).await,
        Ok(Turn::Waits { first: true, .. })
    ));
    assert_eq!(backend.release(ben).await.unwrap(), Released::Left);
    assert_eq!(backend.release(ben).await.unwrap(), Released::NotHeld);
}

#[derive(Default)]
struct Notifications(Mutex<Vec<String>>);

impl Listener for Notifications {
    fn connected(&self) {
        self.0.lock().unwrap().push("connected".to_owned());
    }

    fn handed_over(&self, token: &str) {
        self.0.lock().unwrap().push(token.to_owned());
    }
}

#[tokio::test]
async fn release_notifies_the_first_waiter() {
    let (backend, notifications) = (held_by_anna().await, Notifications::default());
    let mut listening = Backend::listen(&backend, MANAGER, &notifications);
    assert!((&mut listening).now_or_never().is_none());
    backend
        .wait(entry(BEN).with_waiter(MANAGER), &mut None)
        .await
        .unwrap();
    backend.release(entry(ANNA)).await.unwrap();
    assert!(listening.now_or_never().is_none());
    assert_eq!(*notifications.0.lock().unwrap(), ["connected", &BEN[..36]]);
}

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn a_lock_acquired_through_a_manager_can_be_released_directly_through_its_backend() {
    let server = Server::start().await;
    let locks = crate::fixture::builder(server.url())
        .owner("anna")
        .build()
        .await
        .unwrap();
    for (mode, kind, end) in [
        (Mode::Exclusive, Kind::Exclusive, "/"),
        (Mode::Read, Kind::Read, ""),
    ] {
        let guard = locks.lock("k").mode(mode).acquire().await.unwrap();
        let value = format!("{}/anna{end}", guard.lease().token());
        assert_eq!(
            locks
                .backend()
                .release(entry(&value).with_kind(kind))
                .await
                .unwrap(),
            Released::Freed
        );
    }
}
