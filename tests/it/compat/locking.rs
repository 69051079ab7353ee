//! Tests lock managers that use a custom backend, or a wrapper around `MemoryBackend`.

use std::collections::HashSet;
use std::mem::discriminant;
use std::sync::Mutex;

use distlock::backend::{Backend, BackendError, MemoryBackend};
use distlock::{FencingToken, LockError, LockEventKind, LockManager, Mode, distributed_lock};
use futures_util::future::join_all;
use harness::eventually::{eventually, soon};
use rstest::rstest;

use super::{HOUR, Map, Wrapper, manager};

#[rstest]
#[tokio::test]
async fn a_lock_is_exclusive_until_released(
    #[values(Map::default(), MemoryBackend::new())] inner: impl Backend,
) {
    let locks = manager(Wrapper::around(inner)).await;
    let guard = locks.lock("b").acquire().await.unwrap();
    let error = locks.lock_all(["a", "b"]).acquire().await.unwrap_err();
    assert!(
        matches!(&error, LockError::Busy { key, holder, .. } if key == "b" && holder == "anna"),
        "{error}"
    );
    guard.release().await.unwrap();
    locks
        .lock_all(["a", "b"])
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

#[rstest]
#[tokio::test]
async fn a_waiter_acquires_the_locks_once_they_are_released(
    #[values(Map::default(), MemoryBackend::new())] inner: impl Backend,
    #[values(vec!["b"], vec!["a", "b"])] keys: Vec<&str>,
) {
    let backend = Wrapper::around(inner);
    let (one, other) = (
        manager(backend.clone()).await,
        manager(backend.clone()).await,
    );
    let guard = one.lock("b").acquire().await.unwrap();
    let waiter = tokio::spawn(other.lock_all(keys).wait(HOUR).acquire());
    eventually("the waiter to ask again", async || {
        backend.state().waits >= 3
    })
    .await;
    assert!(!waiter.is_finished());
    guard.release().await.unwrap();
    soon("the lock", waiter)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn renewals_keep_a_lock_held_past_its_ttl(
    #[values(Map::default(), MemoryBackend::new())] inner: impl Backend,
) {
    let backend = Wrapper::around(inner);
    let locks = manager(backend.clone()).await;
    let guard = locks
        .lock("k")
        .ttl(crate::calls::SHORT_TTL)
        .acquire()
        .await
        .unwrap();
    eventually("five renewals", async || backend.state().renewals >= 5).await;
    assert!(locks.lock("k").acquire().await.unwrap_err().is_busy());
    guard.release().await.unwrap();
}

#[distributed_lock(key = "order:<id>", manager = locks, wait = "1h", fencing_token = token)]
async fn record_token(
    locks: &LockManager,
    id: u32,
    tokens: &Mutex<Vec<FencingToken>>,
) -> Result<(), LockError> {
    tokio::task::yield_now().await;
    tokens.lock().unwrap().push(token);
    Ok(())
}

#[rstest]
#[tokio::test]
async fn fencing_tokens_increase_with_each_acquisition(
    #[values(Map::default(), MemoryBackend::new())] inner: impl Backend,
) {
    let (backend, tokens) = (Wrapper::around(inner), Mutex::default());
    let managers = [manager(backend.clone()).await, manager(backend).await];
    let calls = managers
        .iter()
        .cycle()
        .take(28)
        .map(|locks| record_token(locks, 1, &tokens));
    soon("all calls", join_all(calls))
        .await
        .into_iter()
        .for_each(Result::unwrap);
    let tokens = tokens.into_inner().unwrap();
    assert!(
        tokens.is_sorted_by(|earlier, later| earlier < later),
        "{tokens:?}"
    );
}

#[tokio::test]
async fn a_nested_call_gets_a_higher_fencing_token_than_earlier_calls() {
    let (locks, tokens) = (
        manager(Wrapper::around(MemoryBackend::new())).await,
        Mutex::default(),
    );
    record_token(&locks, 1, &tokens).await.unwrap();
    locks
        .lock("order:1")
        .run(record_token(&locks, 1, &tokens))
        .await
        .unwrap();
    let tokens = tokens.into_inner().unwrap();
    assert!(tokens[0] < tokens[1], "{tokens:?}");
}

#[tokio::test]
async fn an_exclusive_only_backend_rejects_shared_locks() {
    let locks = manager(Map::default()).await;
    for request in [locks.lock("k").mode(Mode::Read), locks.lock("k").permits(2)] {
        let error = request.acquire().await.unwrap_err();
        assert!(matches!(error, LockError::InvalidOption { .. }), "{error}");
    }
}

#[rstest]
#[case(false, 1)]
#[case(true, 4)]
#[tokio::test]
async fn retries_reuse_lock_values_only_if_the_backend_allows_it(
    #[case] fresh_values: bool,
    #[case] distinct: usize,
) {
    let backend = Wrapper::around(Map {
        fresh_values,
        ..Map::default()
    });
    let locks = manager(backend.clone()).await;
    let _guard = locks.lock("k").acquire().await.unwrap();
    backend.state().values.clear();
    backend.state().error = Some(BackendError::unanswered("timeout"));
    assert!(
        locks
            .lock("k")
            .retry(3)
            .acquire()
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(
        backend.state().values.iter().collect::<HashSet<_>>().len(),
        distinct
    );
}

#[tokio::test]
async fn managers_that_share_a_backend_exclude_each_other() {
    let one = LockManager::in_memory();
    let _guard = one.lock("k").acquire().await.unwrap();
    assert!(
        manager(one.backend())
            .await
            .lock("k")
            .acquire()
            .await
            .unwrap_err()
            .is_busy()
    );
}

#[tokio::test]
async fn a_reentrant_call_notifies_listeners_with_a_passed_event() {
    let (sender, kinds) = std::sync::mpsc::channel();
    let builder = LockManager::builder()
        .url("memory://")
        .listener(move |event| drop(sender.send(event.kind.clone())));
    let locks = builder.build().await.unwrap();
    locks
        .lock("order:1")
        .run(record_token(&locks, 1, &Mutex::default()))
        .await
        .unwrap();
    let passed = discriminant(&LockEventKind::Passed);
    eventually("the event", async || {
        kinds.try_iter().any(|kind| discriminant(&kind) == passed)
    })
    .await;
}
