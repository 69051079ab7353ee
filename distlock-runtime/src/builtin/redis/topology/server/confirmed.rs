//! Acquires locks and saves results when replicas must confirm them (`replica_acks`).

use std::slice::from_ref;
use std::sync::Arc;

use super::Server;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::operations::acquire::AcquireKind;
use crate::builtin::redis::operations::eval::too_few;
use crate::builtin::redis::operations::replicas::{AckRoute, Replicas};
use crate::builtin::redis::protocol::outcomes::RenewReply;
use crate::builtin::redis::protocol::scripts::{KEEP, RELEASE, TRANSFER, renewal};
use crate::builtin::redis::transport::connection::{Connection, left};
use crate::builtin::wait::waiters::AcquireReply;
use crate::store::{Boxed, Lock, StoreError};

impl Server {
    /// Acquires locks, and releases them again if too few replicas confirm them.
    pub(super) fn acquire_confirmed<'a>(
        &'a self,
        replicas: &'a Replicas,
        locks: &'a [Lock<'_>],
        kind: AcquireKind<'a>,
        sent_on: &'a mut Option<Arc<Connection>>,
    ) -> Boxed<'a, Result<AcquireReply>> {
        boxed(async move {
            // Open both connections first, so that connecting doesn't use up the request's timeout.
            let begin = Time::now();
            let timeout = self.connect_timeout();
            self.pool.get(timeout).await?;
            let route = replicas.connect(left(timeout, begin)).await?;

            // Don't write at-most-once marks as part of this acquisition. If the replicas don't
            // confirm a lock, it is released below, and its mark would be left behind.
            let unmarked: Vec<_> = locks
                .iter()
                .map(|&lock| Lock { mark: None, ..lock })
                .collect();
            let reply = self.acquire_unconfirmed(&unmarked, kind, sent_on).await?;

            if let (AcquireReply::Done(_), Some(asked)) =
                (&reply, locks.iter().find(|lock| lock.idempotent))
            {
                // Wait for the replicas to confirm the result too. If a failover lost it, the work
                // would run again, and later callers would receive a different result.
                return match self.confirm_result(replicas, &route, asked).await {
                    Ok(true) => Ok(reply),
                    // The result has expired since the script read it.
                    Ok(false) => self.acquire_confirmed(replicas, locks, kind, sent_on).await,
                    Err(error) => Err(error.nothing_done()),
                };
            }

            let AcquireReply::Granted(_) = reply else {
                return Ok(reply);
            };

            // A renewal can't confirm a transfer. It could shorten a suspended lock, and would fail
            // if another process had just extended that lock under its own name.
            if let AcquireKind::Transfer(_) = kind {
                // Keep an unconfirmed lock, so that a retry can still confirm it.
                let confirmed = replicas.confirm(|_| &TRANSFER, &route, locks).await;
                return confirmed
                    .map(|()| reply)
                    .map_err(StoreError::after_unanswered);
            }

            let Err(unconfirmed) = replicas.confirm(renewal, &route, locks).await else {
                return Ok(reply);
            };

            if kind != AcquireKind::Wait && locks.iter().all(|lock| lock.waits) {
                // Don't release the locks here. The caller acquired each of them earlier by waiting
                // in its queue, and is responsible for releasing them.
                return Err(unconfirmed.nothing_done());
            }

            // Allow some time for releasing the locks, even if `WAIT` has used up the timeout.
            let locks: Vec<_> = locks
                .iter()
                .map(|lock| Lock {
                    timeout: left(lock.timeout, route.sent).max(lock.timeout / 8),
                    ..*lock
                })
                .collect();

            let released = self.run_all(&RELEASE, &locks).await;
            if released.iter().any(Result::is_err) {
                let text = format!(
                    "{unconfirmed}; releasing the unconfirmed lock also failed, so it may still \
                     be held"
                );
                return Err(StoreError::unsettled(text));
            }

            // The token has been released, so a retry needs a new one.
            Err(unconfirmed.into_unsettled())
        })
    }

    /// Waits for enough replicas to confirm a saved result that was just read. Returns `false` if
    /// the result expired in the meantime.
    pub(super) async fn confirm_result(
        &self,
        replicas: &Replicas,
        route: &AckRoute,
        lock: &Lock<'_>,
    ) -> Result<bool> {
        let unconfirmed = match replicas.confirm(|_| &KEEP, route, from_ref(lock)).await {
            Ok(()) => return Ok(true),
            // The timeout is used up, so there is no time for another read.
            Err(silent) if silent.is_unanswered() => return Err(silent),
            Err(unconfirmed) => unconfirmed,
        };

        // Read the result again to find out whether it expired, or too few replicas confirmed it.
        match self.connection().await?.result(lock).await? {
            None => Ok(false),
            Some(_) => Err(unconfirmed),
        }
    }

    /// Saves a result as part of a renewal, so that the lock stays held, and waits for enough
    /// replicas to confirm the result. Returns the renewal's reply.
    pub(super) async fn save_confirmed(
        &self,
        replicas: &Replicas,
        lock: &Lock<'_>,
    ) -> Result<RenewReply> {
        let route = replicas.connect(lock.timeout).await?;
        let answer = self
            .renew_unconfirmed(from_ref(lock))
            .await
            .pop()
            .unwrap_or_else(too_few)
            .map(RenewReply::parse)?;

        if matches!(answer, RenewReply::Extended | RenewReply::OnlySaved) {
            replicas.confirm(|_| &KEEP, &route, from_ref(lock)).await?;
        }
        Ok(answer)
    }
}
