//! Defines the calls that take exclusive locks. Most use `#[distributed_lock]`, and one uses a
//! guard.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distlock::{LockError, distributed_lock};
use harness::holders::{Kind, NotingPolls};
use tokio::runtime::Handle;

use super::bodies::{Work, Worker};
use super::{backoff, ttl, wait};
use crate::scale::{scaled, scaled_millis};

/// The longest time that [`bounded`] may hold its lock.
pub(super) const MAX_HOLD: Duration = Duration::from_millis(900);

#[distributed_lock(
    key = "x:<key>", ttl = ttl(), retry = 20, backoff = backoff(60), lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn tried(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Exclusive, &[&format!("x:{key}")], &lease, work)
        .await
}

#[distributed_lock(
    key = "x:<key>", ttl = ttl(), wait = wait(), lease = lease, fencing_token = _token, manager = worker.locks.clone()
)]
pub(super) async fn waited(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Exclusive, &[&format!("x:{key}")], &lease, work)
        .await
}

/// Acquires the same lock again in a nested call, and checks that the lock is still held after that
/// call returns.
#[distributed_lock(
    key = "x:<key>", ttl = ttl(), retry = 10, lease = lease, fencing_token = _token, manager = worker.locks.clone()
)]
pub(super) async fn nested(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    let name = format!("x:{key}");
    worker
        .work(Kind::Exclusive, &[&name], &lease, Work { steps: 2, ..work })
        .await?;
    tried(worker, key, work).await?;
    lease.ensure_held()?;
    worker
        .work(
            Kind::Exclusive,
            &[&name],
            &lease,
            Work { steps: 10, ..work },
        )
        .await?;
    lease.ensure_held()
}

/// Makes two concurrent nested calls for the lock that it already holds. Their work must not
/// overlap.
#[distributed_lock(
    key = "x:<key>", ttl = ttl(), wait = wait(), lease = lease, fencing_token = _token, manager = worker.locks.clone()
)]
pub(super) async fn siblings(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    // Turn off writes, because both nested calls use the same worker name, so their writes would be
    // indistinguishable in the journal.
    let work = Work {
        writes: false,
        ..work
    };
    worker
        .work(
            Kind::Exclusive,
            &[&format!("x:{key}")],
            &lease,
            Work { steps: 2, ..work },
        )
        .await?;
    let (one, other) = tokio::join!(waited(worker, key, work), waited(worker, key, work));
    one.and(other)
}

/// Checks that a nested call with `reentrant = false` is rejected immediately.
#[distributed_lock(
    key = "x:<key>", ttl = ttl(), wait = wait(), lease = lease, fencing_token = _token, manager = worker.locks.clone()
)]
pub(super) async fn barred(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    let inner = non_reentrant(worker, key).await;
    if !matches!(
        inner,
        Err(LockError::WouldDeadlock { .. } | LockError::Lost { .. })
    ) {
        worker.complain(&format!(
            "seen a call that is not reentrant end as {inner:?} under its own lock"
        ));
    }
    worker
        .work(Kind::Exclusive, &[&format!("x:{key}")], &lease, work)
        .await
}

#[distributed_lock(key = "x:<key>", ttl = ttl(), wait = wait(), reentrant = false, manager = worker.locks.clone())]
async fn non_reentrant(worker: &Worker, key: u32) -> Result<(), LockError> {
    Ok(())
}

/// Uses `on_lost = finish`, so losing the lock doesn't cancel the function. In that case, it skips
/// its remaining work. Sets `ended` just before returning.
#[distributed_lock(
    key = "x:<key>", ttl = ttl(), wait = wait(), on_lost = finish, lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn finished(
    worker: &Worker,
    key: u32,
    work: Work,
    ended: &AtomicBool,
) -> Result<(), LockError> {
    let held = worker
        .work(
            Kind::Exclusive,
            &[&format!("x:{key}")],
            &lease,
            Work {
                checks_lease: true,
                ..work
            },
        )
        .await;
    if held.is_err() {
        // Await once more after losing the lock, so that the test notices if the function is
        // wrongly cancelled.
        tokio::time::sleep(scaled_millis(20)).await;
    }
    ended.store(true, Ordering::Relaxed);
    Ok(())
}

/// Works until it finishes or `max_hold` cancels it. The lease is renewed in the meantime.
#[distributed_lock(
    key = "x:<key>", ttl = ttl(), wait = wait(), max_hold = scaled(MAX_HOLD), lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn bounded(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Exclusive, &[&format!("x:{key}")], &lease, work)
        .await
}

/// Runs with automatic renewal turned off, so the work must finish before the initial lease
/// expires.
#[distributed_lock(
    key = "x:<key>", ttl = ttl(), wait = wait(), watchdog = false, lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn unwatched(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Exclusive, &[&format!("x:{key}")], &lease, work)
        .await
}

#[distributed_lock(
    keys = ["x:<one>", "x:<other>"], ttl = ttl(), wait = wait(), lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn both_waited(
    worker: &Worker,
    one: u32,
    other: u32,
    work: Work,
) -> Result<(), LockError> {
    worker
        .work(
            Kind::Exclusive,
            &[&format!("x:{one}"), &format!("x:{other}")],
            &lease,
            work,
        )
        .await
}

#[distributed_lock(
    keys = ["x:<one>", "x:<other>"], ttl = ttl(), retry = 20, lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn both_tried(
    worker: &Worker,
    one: u32,
    other: u32,
    work: Work,
) -> Result<(), LockError> {
    worker
        .work(
            Kind::Exclusive,
            &[&format!("x:{one}"), &format!("x:{other}")],
            &lease,
            work,
        )
        .await
}

/// Calls a synchronous function on its own thread.
pub(super) async fn on_thread(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    let worker = worker.clone();
    tokio::task::spawn_blocking(move || blocking(&worker, key, work))
        .await
        .expect("no call panics")
}

/// Does the work synchronously. A synchronous function can't be cancelled, so it checks its lease
/// before each step.
#[distributed_lock(
    key = "x:<key>", blocking, ttl = ttl(), wait = wait(), lease = lease, fencing_token = _token, manager = worker.locks.clone()
)]
fn blocking(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    let (key, work) = (
        format!("x:{key}"),
        Work {
            checks_lease: true,
            ..work
        },
    );
    Handle::current().block_on(NotingPolls::of(worker.work(
        Kind::Exclusive,
        &[&key],
        &lease,
        work,
    )))
}

/// Holds the lock with a guard, and then releases or drops it. A guard doesn't cancel the work, so
/// the worker has to check its lease before each step.
pub(super) async fn guarded(
    worker: &Worker,
    key: u32,
    work: Work,
    releases: bool,
) -> Result<(), LockError> {
    let guard = worker
        .locks
        .lock(format!("x:{key}"))
        .ttl(ttl())
        .wait(scaled_millis(2_000))
        .acquire()
        .await?;
    let lease = guard.lease().clone();
    worker
        .work(
            Kind::Exclusive,
            &[&format!("x:{key}")],
            &lease,
            Work {
                checks_lease: true,
                ..work
            },
        )
        .await?;
    if releases {
        guard.release().await
    } else {
        Ok(())
    }
}
