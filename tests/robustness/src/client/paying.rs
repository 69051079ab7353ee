//! Makes idempotent calls, modeled as customers who pay for the same order at the same time. Each
//! payment returns its lock token as a receipt, which shows which call really made the payment.

use std::time::Duration;

use distlock::__private::lock_token;
use distlock::{Lease, LockError, distributed_lock};
use harness::holders::Kind;

use super::bodies::{Work, Worker};
use super::{backoff, ttl, wait};

/// How long saved results are retained. It is long enough to outlast a test run, and no other
/// expiry that the test sets is longer.
pub(super) const KEEP: Duration = Duration::from_hours(1);

/// Pays for an order, either by waiting for the lock or by retrying. The choice depends on the
/// order ID, because a saved result can only be replayed by the function that saved it.
pub(super) async fn pay(worker: &Worker, order: u32, work: Work) -> Result<String, LockError> {
    if order.is_multiple_of(2) {
        waited(worker, order, work).await
    } else {
        tried(worker, order, work).await
    }
}

#[distributed_lock(
    key = "order:<order>", ttl = ttl(), wait = wait(), idempotent = KEEP, skip(worker, work), fingerprint = order, lease = lease,
    manager = worker.locks.clone()
)]
async fn waited(worker: &Worker, order: u32, work: Work) -> Result<String, LockError> {
    charge(worker, order, work, &lease).await
}

#[distributed_lock(
    key = "order:<order>", ttl = ttl(), retry = 20, backoff = backoff(60), idempotent = KEEP, skip(worker, work), fingerprint = order, lease = lease,
    manager = worker.locks.clone()
)]
async fn tried(worker: &Worker, order: u32, work: Work) -> Result<String, LockError> {
    charge(worker, order, work, &lease).await
}

async fn charge(
    worker: &Worker,
    order: u32,
    work: Work,
    lease: &Lease,
) -> Result<String, LockError> {
    let work = Work {
        writes: false,
        ..work
    };
    worker
        .work(Kind::Exclusive, &[&format!("order:{order}")], lease, work)
        .await?;
    Ok(lock_token(lease).to_owned())
}

/// Logs the receipt from a payment call to the journal.
pub(super) fn receive(
    worker: &Worker,
    order: u32,
    paid: Result<String, LockError>,
) -> Result<(), LockError> {
    match &paid {
        Ok(receipt) => worker
            .journal
            .note(&worker.name, &format!("got order:{order} {receipt}")),
        Err(error @ (LockError::DifferentRequest { .. } | LockError::UnreadableResult { .. })) => {
            worker.complain(&format!(
                "seen a saved result that could not be used: {error}"
            ));
        }
        Err(_) => {}
    }
    paid.map(drop)
}
