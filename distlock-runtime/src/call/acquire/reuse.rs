//! Lets a call reuse the locks that its caller's PostgreSQL transaction still holds.
//!
//! The store grants such a lock again, ahead of the waiters, who are waiting for the transaction
//! anyway. This is an ordinary grant with a new token, lease and fencing token, so the function
//! excludes every other function in the usual way.
//!
//! The call can only assume that it borrows the transaction that holds the lock (see
//! `own_transaction.rs`). That is enough for a reader, which may run beside another reader's
//! transaction. For an exclusive lock, the assumption is checked in three steps:
//!
//! 1. With the grant, the store returns the transactions that hold the lock's row, the *keepers*.
//! 2. The new call's `hold` fails unless each keeper is its own transaction or rolls back.
//! 3. If the function returns without `hold`, the call fails if a keeper has committed, which a
//!    borrowed transaction can't have done. Otherwise, no keeper has changed what the function read.
//!
//! Only a query in the borrowed transaction can identify it, and only the function can send one. A
//! function that skips `hold` can therefore run to its end beside a keeper that stays open.
//!
//! An idempotent call never reuses a lock, because it couldn't see a result that the transaction
//! has saved. Nor does a call with `permits`, for which the store would exceed the limit.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use tokio::sync::Notify;

use super::acquiring::Acquiring;
use super::claim::NoLock;
use super::own_transaction::{GRACE, Kept, deadlock};
use crate::LockError;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::Engine;
use crate::call::release::guard::LockGuard;
use crate::request::{Acquisition, Request};
use crate::store::LockMode;

/// How long the ordinary acquisition runs alone. Usually the earlier transaction has ended, and the
/// call then needs no additional request.
const HEAD_START: Duration = Duration::from_millis(10);

type Outcome = Result<LockGuard, NoLock>;

/// Runs the `ordinary` acquisition, unless the caller's transaction still holds the `kept` locks. In
/// that case, this reuses the locks or fails with a deadlock error.
pub(super) async fn acquire_or_reuse(
    engine: Arc<Engine>,
    request: &Arc<Request>,
    kept: Vec<Kept>,
    mut ordinary: BoxFuture<'_, Outcome>,
) -> Outcome {
    if can_reuse(request, &kept) {
        let reusing = boxed(reuse(&engine, request, &kept));
        let outcome = if kept.iter().all(|lock| lock.was_reused) {
            // The transaction is probably in a loop, so don't join the queue only to leave it again.
            reusing.await.map(Ok)
        } else {
            race(&engine, &mut ordinary, reusing).await
        };

        if let Some(outcome) = outcome {
            return outcome;
        }
    }

    let deadlock = async {
        engine.pause(GRACE).await?;
        Err(deadlock(&*engine.store, request, &kept).await.into())
    };
    select(ordinary, boxed(deadlock)).await.factor_first().0
}

/// Returns whether the call may reuse the `kept` locks, which have to be all that it needs.
fn can_reuse(request: &Request, kept: &[Kept]) -> bool {
    let mode = request.settings.mode;
    let is_suitable = match mode {
        LockMode::Exclusive => request.settings.idempotent.is_none(),
        LockMode::Read => true,
        LockMode::Permits(_) => false,
    };

    let is_alike = |lock: &Kept| lock.mode == mode && lock.is_reusable;
    is_suitable && kept.len() == request.keys.len() && kept.iter().all(is_alike)
}

/// Runs both futures, but starts `reusing` only if `ordinary` is slow or finds a lock busy. Returns
/// `None` if the locks can't be reused and `ordinary` is still pending.
async fn race(
    engine: &Engine,
    ordinary: &mut BoxFuture<'_, Outcome>,
    reusing: BoxFuture<'_, Option<LockGuard>>,
) -> Option<Outcome> {
    let is_busy = Notify::new();
    let reusing = pin!(async {
        engine.wait_for(HEAD_START, is_busy.notified()).await;
        reusing.await
    });

    match select(ordinary, reusing).await {
        Either::Left((Err(busy @ NoLock::Failed(LockError::Busy { .. })), reusing)) => {
            is_busy.notify_one();
            Some(reusing.await.ok_or(busy))
        }
        Either::Left((outcome, _)) => Some(outcome),
        Either::Right((reused, _)) => reused.map(Ok),
    }
}

/// Asks the store to grant the `kept` locks again. A failure is left for the ordinary acquisition
/// to report.
///
/// # Cancel safety
///
/// If the future is dropped, the watchdog releases anything that its request has acquired.
async fn reuse(engine: &Arc<Engine>, request: &Arc<Request>, kept: &[Kept]) -> Option<LockGuard> {
    let store = engine.capabilities(request.keys.first().as_str()).reuse?;
    let earlier: Vec<_> = kept.iter().map(|lock| lock.token.as_str()).collect();

    // The earlier call may still be releasing the locks in the background.
    if engine.tokens().is_releasing(&request.keys) {
        boxed(engine.watchdog.released(request)).await;
    }

    let acquisition = Acquisition::new(request.clone());
    let mut acquiring = Acquiring::new(engine.clone().enter().ok()?, &acquisition, None);
    let permit = acquiring.admit(None).await.ok()?.ok()?;

    acquiring.claim.begin_request();
    let sent = Time::now();
    let locks = acquiring
        .claim
        .acquisition
        .locks(request.settings.command_timeout);
    let answer = permit.watch(store.reuse(&locks, &earlier)).await;
    let Some(reused) = answer.ok()? else {
        acquiring.claim.forget();
        return None;
    };

    let leased = acquiring.claim.accept(reused.grant, sent).ok()?;
    leased.lease.with_holds(|holds| {
        holds.is_reused = true;
        holds.keepers = reused.keepers;
    });

    // An exclusive lock has the new token from now on, even if this call never uses `hold`.
    if request.settings.mode == LockMode::Exclusive {
        engine.kept_locks.record(&leased.lease);
    }
    LockGuard::new(acquiring.call, leased).reported().ok()
}

/// Returns the check for a function that has finished, if it has reused an exclusive lock and hasn't
/// called `hold`. The check fails if the lock turns out to have belonged to another transaction.
pub(in crate::call) fn final_check(
    guard: &LockGuard,
) -> Option<BoxFuture<'_, Result<(), LockError>>> {
    let (engine, lease) = (guard.engine(), guard.lease());
    if lease.settings().transaction.is_none() || lease.is_held_in_transaction() {
        return None;
    }

    let keepers = lease.with_holds(|holds| holds.keepers.clone());
    if keepers.is_empty() {
        return None;
    }

    let first = lease.request().keys.first();
    let store = engine.capabilities(first.as_str()).reuse?;
    Some(boxed(async move {
        let key = lease.key().to_owned();
        let timeout = lease.settings().command_timeout;
        match store.has_committed(&keepers, timeout).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(LockError::WouldDeadlock { key }),
            Err(source) => {
                let operation = format!("check which transaction held lock `{key}`");
                Err(LockError::store(operation, source))
            }
        }
    }))
}
