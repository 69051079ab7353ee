//! Tests that locks held by an old version block calls from the current version, as they must
//! during a rolling update.

use distlock::{LockError, LockGuard, LockMode, Mode};

use super::{DAY, Fixture};
use crate::calls::acquire_and_release;

pub(super) async fn exclusive_lock_excludes_every_mode(Fixture { locks, .. }: &Fixture) {
    for key in ["held:exclusive", "held:50%}off"] {
        assert_held(locks.lock(key).acquire().await);
        assert_held(locks.lock(key).fencing_token(true).acquire().await);
        assert_held(locks.lock(key).mode(Mode::Read).acquire().await);
        assert_held(locks.lock(key).permits(3).acquire().await);
        assert_held(locks.lock_all(["free", key]).acquire().await);
        let idempotent = locks
            .lock(key)
            .idempotent(DAY)
            .name("work")
            .run(async { Ok(()) })
            .await;
        assert!(
            idempotent.as_ref().is_err_and(LockError::is_busy),
            "{idempotent:?}"
        );
    }
}

pub(super) async fn old_read_locks_block_everything_but_other_readers(
    Fixture { locks, .. }: &Fixture,
) {
    acquire_and_release(locks.lock("held:readers").mode(Mode::Read)).await;
    assert_held(locks.lock("held:readers").acquire().await);
    assert_held(locks.lock("held:readers").permits(3).acquire().await);
}

pub(super) async fn permits_held_by_the_old_version_count_toward_the_limit(
    Fixture { locks, .. }: &Fixture,
) {
    let third = locks
        .lock("held:permits")
        .permits(3)
        .acquire()
        .await
        .unwrap();
    // The permit limit of the existing holders applies even if a new caller passes a higher limit.
    for permits in [3, 4] {
        let fourth = locks.lock("held:permits").permits(permits).acquire().await;
        assert!(fourth.as_ref().is_err_and(LockError::is_busy), "{fourth:?}");
    }
    third.release().await.unwrap();
    assert_held(locks.lock("held:permits").acquire().await);
    assert_held(locks.lock("held:permits").mode(Mode::Read).acquire().await);
}

pub(super) async fn locks_held_by_the_old_version_are_listed(Fixture { locks, .. }: &Fixture) {
    let mut found = locks.list("held:").into_vec().await.unwrap();
    found.sort_by(|a, b| a.key.cmp(&b.key));
    let shapes: Vec<_> = found
        .iter()
        .map(|lock| (lock.key.as_str(), lock.holders.len(), lock.holders[0].mode))
        .collect();
    let expected = [
        ("held:50%}off", 1, LockMode::Exclusive),
        ("held:exclusive", 1, LockMode::Exclusive),
        ("held:permits", 2, LockMode::Permits(3)),
        ("held:readers", 2, LockMode::Read),
    ];
    assert_eq!(shapes, expected);
    for holder in found.iter().flat_map(|lock| &lock.holders) {
        assert!(
            holder.owner == "shop-1" && holder.token.is_some() && holder.remaining > Some(DAY),
            "{holder:?}"
        );
        assert!(
            holder.since.is_none() || !holder.mode.is_shared(),
            "{holder:?}"
        );
    }
}

pub(super) async fn revoked_locks_still_block_other_callers(fixture: &Fixture) {
    for lock in fixture.locks.list("held:").into_vec().await.unwrap() {
        assert_eq!(
            fixture.locks.revoke(&lock.key).await.unwrap().len(),
            lock.holders.len()
        );
    }
    exclusive_lock_excludes_every_mode(fixture).await;
    old_read_locks_block_everything_but_other_readers(fixture).await;
    permits_held_by_the_old_version_count_toward_the_limit(fixture).await;
}

pub(super) async fn fencing_tokens_keep_increasing_after_an_upgrade(
    Fixture {
        locks, last_fence, ..
    }: &Fixture,
) {
    let guard = locks
        .lock("fenced")
        .fencing_token(true)
        .acquire()
        .await
        .unwrap();
    let token = guard.lease().fencing_token().unwrap().get();
    // The new token must skip 15 values, because the old version may have handed those values out
    // to callers in its in-process queue.
    assert!(token >= last_fence + 16, "{token} follows {last_fence}");
    guard.release().await.unwrap();
}

#[track_caller]
fn assert_held(answer: Result<LockGuard, LockError>) {
    let error = answer.unwrap_err();
    assert!(
        matches!(&error, LockError::Busy { holder, .. } if holder.contains("shop-1")),
        "{error:?}"
    );
}
