//! Defines the calls that use read-write locks and semaphores.

use distlock::{LockError, distributed_lock};
use harness::holders::Kind;

use super::bodies::{Work, Worker};
use super::calls::PERMITS;
use super::{backoff, ttl, wait};

#[distributed_lock(key = "rw:<key>", ttl = ttl(), mode = read, wait = wait(), lease = lease, manager = worker.locks.clone())]
pub(super) async fn read_waited(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Reader, &[&format!("rw:{key}")], &lease, work)
        .await
}

#[distributed_lock(
    key = "rw:<key>", ttl = ttl(), mode = read, retry = 30, backoff = backoff(60), lease = lease,
    manager = worker.locks.clone()
)]
pub(super) async fn read_tried(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Reader, &[&format!("rw:{key}")], &lease, work)
        .await
}

#[distributed_lock(
    keys = ["rw:<one>", "rw:<other>"], ttl = ttl(), mode = read, wait = wait(), lease = lease, manager = worker.locks.clone()
)]
pub(super) async fn both_read(
    worker: &Worker,
    one: u32,
    other: u32,
    work: Work,
) -> Result<(), LockError> {
    worker
        .work(
            Kind::Reader,
            &[&format!("rw:{one}"), &format!("rw:{other}")],
            &lease,
            work,
        )
        .await
}

#[distributed_lock(
    key = "rw:<key>", ttl = ttl(), mode = write, retry = 40, backoff = backoff(60), lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn write_tried(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Exclusive, &[&format!("rw:{key}")], &lease, work)
        .await
}

#[distributed_lock(
    key = "rw:<key>", ttl = ttl(), mode = write, wait = wait(), lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn write_waited(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(Kind::Exclusive, &[&format!("rw:{key}")], &lease, work)
        .await
}

/// Takes a read lock in a nested call while holding the write lock, and checks that the write lock
/// is still held after that call returns.
#[distributed_lock(
    key = "rw:<key>", ttl = ttl(), mode = write, wait = wait(), lease = lease, fencing_token = _token,
    manager = worker.locks.clone()
)]
pub(super) async fn write_nested(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    let name = format!("rw:{key}");
    worker
        .work(Kind::Exclusive, &[&name], &lease, Work { steps: 2, ..work })
        .await?;
    read_waited(worker, key, work).await?;
    lease.ensure_held()?;
    worker
        .work(
            Kind::Exclusive,
            &[&name],
            &lease,
            Work { steps: 10, ..work },
        )
        .await
}

/// Retries only twice, so the call returns a busy error when all permits are taken.
#[distributed_lock(
    key = "p:<key>", ttl = ttl(), permits = PERMITS, retry = 2, backoff = backoff(20), lease = lease,
    manager = worker.locks.clone()
)]
pub(super) async fn permit_tried(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(
            Kind::Permits(PERMITS as usize),
            &[&format!("p:{key}")],
            &lease,
            work,
        )
        .await
}

#[distributed_lock(
    key = "p:<key>", ttl = ttl(), permits = PERMITS, wait = wait(), lease = lease, manager = worker.locks.clone()
)]
pub(super) async fn permit_waited(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    worker
        .work(
            Kind::Permits(PERMITS as usize),
            &[&format!("p:{key}")],
            &lease,
            work,
        )
        .await
}

/// Acquires the same semaphore again in a nested call, and checks that the permit is still held
/// after that call returns.
#[distributed_lock(
    key = "p:<key>", ttl = ttl(), permits = PERMITS, wait = wait(), lease = lease, manager = worker.locks.clone()
)]
pub(super) async fn permit_nested(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    let (kind, name) = (Kind::Permits(PERMITS as usize), format!("p:{key}"));
    worker
        .work(kind, &[&name], &lease, Work { steps: 2, ..work })
        .await?;
    permit_tried(worker, key, work).await?;
    lease.ensure_held()?;
    worker
        .work(kind, &[&name], &lease, Work { steps: 10, ..work })
        .await
}
