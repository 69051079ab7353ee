//! The rules that are tested through a lock manager, rather than by calling the store directly.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use super::{LONG, Rule, SHORT, Tested, in_time, rules};
use crate::store::{Lock, LockMode};
use crate::{LockError, LockGuard, LockManager, LockRequest, LostReason, Mode};

const OWNER: &str = "conformance";

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    let mut rules = rules!(
        store,
        a_call_acquires_a_lock_only_if_it_is_free,
        a_dropped_guard_frees_its_lock,
        a_lock_is_renewed_while_it_is_held,
        a_lock_that_is_not_renewed_stops_its_function,
        a_deleted_lock_is_noticed,
        max_hold_stops_the_function,
        a_shutdown_frees_all_locks,
    );
    if store.has(LockMode::Read) {
        rules.extend(rules!(
            store,
            readers_exclude_writers_until_all_have_released_the_lock,
            a_lost_read_lock_does_not_affect_other_readers,
            a_read_lock_cannot_be_upgraded,
        ));
    }
    if store.has(LockMode::Permits(1)) {
        rules.extend(rules!(
            store,
            a_call_acquires_a_permit_only_if_one_is_free,
            a_shutdown_frees_permits
        ));
    }
    rules
}

async fn manager(store: &Tested) -> LockManager {
    LockManager::builder()
        .store(store.store.clone())
        .owner(OWNER)
        .command_timeout(SHORT)
        .build()
        .await
        .expect("failed to build a lock manager with this store")
}

/// Returns a closure that creates requests for the rule's key, all on the same lock manager.
async fn requests(store: &Tested) -> impl Fn() -> LockRequest {
    let locks = manager(store).await;
    let key = store.key;
    move || locks.lock(key)
}

async fn acquired(request: LockRequest) -> LockGuard {
    request
        .acquire()
        .await
        .unwrap_or_else(|error| panic!("failed to acquire a lock that should be free: {error}"))
}

/// Checks that `request` fails with `Busy`. Returns the holder's name and the number of attempts
/// from the error.
async fn assert_busy(request: LockRequest) -> (String, u32) {
    let text = format!("{request:?}");
    match request.acquire().await {
        Err(LockError::Busy {
            holder, attempts, ..
        }) => (holder, attempts),
        other => panic!("expected `LockError::Busy` for {text}, but got {other:?}"),
    }
}

/// Checks that the guard still holds its lock, regardless of what happened to other holders, and
/// then releases the lock.
async fn freed(guard: LockGuard) {
    guard
        .lease()
        .ensure_held()
        .expect("the lock was lost before it was released");
    guard
        .release()
        .await
        .unwrap_or_else(|error| panic!("failed to release a held lock: {error}"));
}

fn assert_lost(result: Result<(), LockError>, expected: LostReason) {
    match result {
        Err(LockError::Lost { reason, .. }) => {
            assert_eq!(
                reason, expected,
                "the lock was lost for an unexpected reason"
            );
        }
        other => panic!("expected `LockError::Lost` with reason {expected:?}, but got {other:?}"),
    }
}

async fn a_call_acquires_a_lock_only_if_it_is_free(store: Tested) {
    let request = requests(&store).await;
    let guard = acquired(request()).await;

    let (holder, attempts) = assert_busy(request().retry(1)).await;
    assert_eq!(
        (holder.as_str(), attempts),
        (OWNER, 2),
        "`LockError::Busy` reported the wrong holder or number of attempts"
    );

    freed(guard).await;
    freed(acquired(request()).await).await;
}

async fn a_dropped_guard_frees_its_lock(store: Tested) {
    let request = requests(&store).await;
    drop(acquired(request()).await);
    // The retries last long enough for the release to finish, but not for the lease to expire, so
    // they only succeed if the drop released the lock.
    freed(acquired(request().retry(100)).await).await;
}

async fn a_lock_is_renewed_while_it_is_held(store: Tested) {
    let locks = manager(&store).await;
    let mut guards = vec![acquired(locks.lock(store.key).ttl(SHORT)).await];
    if store.has(LockMode::Read) {
        guards.push(acquired(locks.lock(store.on("read").key).mode(Mode::Read).ttl(SHORT)).await);
    }

    // Wait for longer than the ttl, so that the locks expire unless they are renewed.
    sleep(SHORT * 2).await;
    for guard in guards {
        assert_busy(locks.lock(guard.lease().key())).await;
        freed(guard).await;
    }
}

async fn a_lock_that_is_not_renewed_stops_its_function(store: Tested) {
    let request = manager(&store)
        .await
        .lock(store.key)
        .ttl(SHORT)
        .watchdog(false);
    assert_lost(request.run(pending()).await, LostReason::Expired);
}

async fn a_deleted_lock_is_noticed(store: Tested) {
    let request = requests(&store).await;
    let guard = acquired(request().ttl(SHORT)).await;
    delete_and_await_the_loss(&store, &guard, LockMode::Exclusive).await;
}

/// Releases a guard's lock directly in the store, and waits for its lock manager to detect the
/// loss.
async fn delete_and_await_the_loss(store: &Tested, guard: &LockGuard, mode: LockMode) {
    let token = guard.lease().token().to_string();
    store
        .released(Lock {
            mode,
            owner: OWNER,
            ..Lock::new(store.key, &token, SHORT)
        })
        .await;
    let lost = in_time(
        guard.lease().lost(),
        "timed out waiting for a renewal to detect that the lock had been deleted",
    )
    .await;
    assert_eq!(
        lost,
        LostReason::Gone,
        "the lock was lost for an unexpected reason"
    );
}

async fn max_hold_stops_the_function(store: Tested) {
    let request = manager(&store)
        .await
        .lock(store.key)
        .ttl(SHORT)
        .max_hold(SHORT * 2);
    assert_lost(request.run(pending()).await, LostReason::HeldTooLong);
}

async fn a_shutdown_frees_all_locks(store: Tested) {
    let locks = manager(&store).await;
    let key = store.key;

    let started = Arc::new(Notify::new());
    let starts = started.clone();
    let call = tokio::spawn(locks.lock(key).run(async move {
        starts.notify_one();
        pending().await
    }));
    started.notified().await;

    locks.shutdown(Duration::ZERO).await;
    assert_lost(
        call.await
            .expect("the task holding the lock panicked during shutdown"),
        LostReason::Shutdown,
    );
    store.free().await;

    let refused = locks.lock(key).acquire().await;
    assert!(
        matches!(refused, Err(LockError::ShuttingDown)),
        "expected `LockError::ShuttingDown` when acquiring a lock after shutdown"
    );
}

async fn readers_exclude_writers_until_all_have_released_the_lock(store: Tested) {
    let request = requests(&store).await;
    let reader = || request().mode(Mode::Read);
    let one = acquired(reader()).await;
    let other = acquired(reader()).await;

    let (holder, _) = assert_busy(request().mode(Mode::Write)).await;
    assert_eq!(
        holder,
        format!("{OWNER} and 1 other"),
        "expected `LockError::Busy` to report one holder's name and the number of other holders"
    );

    freed(one).await;
    assert_busy(request()).await;
    // A dropped guard frees only its own share.
    drop(acquired(reader()).await);
    // `freed` checks that the other reader still holds the lock after the drop.
    freed(other).await;

    let writer = acquired(request().mode(Mode::Write).retry(100)).await;
    assert_busy(reader()).await;
    freed(writer).await;
}

async fn a_lost_read_lock_does_not_affect_other_readers(store: Tested) {
    let request = requests(&store).await;
    let reader = || request().mode(Mode::Read).ttl(SHORT);
    let kept = acquired(reader()).await;
    let deleted = acquired(reader()).await;

    delete_and_await_the_loss(&store, &deleted, LockMode::Read).await;
    assert_lost(
        reader().watchdog(false).run(pending()).await,
        LostReason::Expired,
    );

    // `freed` checks that this reader still holds the lock after the other two lost it.
    freed(kept).await;
}

async fn a_read_lock_cannot_be_upgraded(store: Tested) {
    let request = requests(&store).await;
    let steps = AtomicUsize::new(0);
    let step = || async {
        steps.fetch_add(1, Ordering::Relaxed);
        Ok::<(), LockError>(())
    };

    let reads = async {
        let writer = request()
            .mode(Mode::Write)
            .wait(LONG * 60)
            .run(step())
            .await;
        assert!(
            matches!(writer, Err(LockError::UpgradeNotSupported { .. })),
            "expected `LockError::UpgradeNotSupported` when upgrading a read lock to a write lock, \
             but got {writer:?}"
        );
        request().mode(Mode::Read).run(step()).await
    };

    let reader = in_time(
        request().mode(Mode::Read).run(reads),
        "expected an upgrade from a read lock to a write lock to fail immediately, but it timed \
         out",
    )
    .await;
    reader.expect("failed to acquire a nested read lock while holding a read lock");

    let writes = async { request().mode(Mode::Read).run(step()).await };
    request()
        .mode(Mode::Write)
        .run(writes)
        .await
        .expect("failed to acquire a nested read lock while holding the write lock");

    assert_eq!(
        steps.load(Ordering::Relaxed),
        2,
        "expected both nested readers to run, but not the nested writer"
    );
}

async fn a_call_acquires_a_permit_only_if_one_is_free(store: Tested) {
    let request = requests(&store).await;
    let permit = || request().permits(2).ttl(SHORT);
    let one = acquired(permit()).await;
    let other = acquired(permit()).await;

    // Wait for longer than the ttl, so that the permits expire unless they are renewed.
    sleep(SHORT * 2).await;
    assert_busy(permit()).await;
    assert_busy(request()).await;

    freed(one).await;
    freed(acquired(permit()).await).await;
    freed(other).await;
}

async fn a_shutdown_frees_permits(store: Tested) {
    let locks = manager(&store).await;
    let closing = manager(&store).await;
    let permit = |locks: &LockManager| locks.lock(store.key).permits(3);

    let kept = acquired(permit(&locks)).await;
    let guards = [
        acquired(permit(&closing)).await,
        acquired(permit(&closing)).await,
    ];
    assert_busy(permit(&locks)).await;

    closing.shutdown(Duration::ZERO).await;
    for guard in [
        acquired(permit(&locks)).await,
        acquired(permit(&locks)).await,
        kept,
    ] {
        // `freed` checks that the shutdown didn't release another lock manager's permits.
        freed(guard).await;
    }

    drop(guards);
}
