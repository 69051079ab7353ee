//! Sends the renewals that have no result to save.
//!
//! Renewals that are waiting for a connection are merged into one statement. Otherwise, on a slow
//! server, renewals would fall due faster than the connections could serve them.
//!
//! 1. Each caller adds its locks to the pool's list of pending renewals, and waits for either a
//!    reply or a connection.
//! 2. The first caller to obtain a connection takes the whole list, sends it, and distributes the
//!    results.
//! 3. If that caller is cancelled or its connection is closed, each caller retries with only its
//!    own locks.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::oneshot;

use super::{keys_and_tokens, millis};
use crate::base::erased::boxed;
use crate::builtin::postgres::connecting::limits::{Limits, RENEWAL_LOCK_TIMEOUT};
use crate::builtin::postgres::pooling::pool::{Pool, Pooled, Renewals};
use crate::builtin::postgres::pooling::pools::{Pools, Purpose};
use crate::builtin::postgres::queries::Query;
use crate::builtin::postgres::queries::rows::column;
use crate::store::{Lock, OwnedLock, Renewed, StoreError};
use crate::types::options::COMMAND_TIMEOUT;

/// One caller's renewals. They own their data, so that a task can send them.
pub(super) struct Renewal {
    pub(super) pools: Arc<Pools>,
    pub(super) query: Query,
    pub(super) locks: Vec<OwnedLock>,
    pub(super) time: Duration,
}

impl Renewal {
    /// Renews the locks together with the pool's other pending renewals.
    pub(super) async fn send_merged(self) -> Renewals {
        let pools = self.pools.clone();
        pools.in_task(boxed(self.merge())).await
    }

    /// Renews the locks without merging them with other callers' renewals.
    pub(super) async fn send_alone(self) -> Renewals {
        let pools = self.pools.clone();
        let sending = async move {
            let connection = self.pools.get(Purpose::Renewal).await?;
            let locks: Vec<_> = self.locks.iter().map(OwnedLock::get).collect();
            self.send_renewals(&connection, &locks).await
        };
        pools.in_task(boxed(sending)).await
    }

    async fn merge(mut self) -> Renewals {
        let pool = self.pools.pool()?;
        let (sender, mut reply) = oneshot::channel();
        let locks = std::mem::take(&mut self.locks);

        // Drop the entries of cancelled callers, so that the list doesn't grow during an outage.
        pool.renewals
            .lock()
            .retain(|(_, sender)| !sender.is_closed());
        pool.renewals.lock().push((locks, sender));

        let result = match select(&mut reply, boxed(self.pools.get(Purpose::Renewal))).await {
            Either::Left((result, _)) => result,
            Either::Right((connection, _)) => {
                self.send_waiting(&pool, &connection?).await;
                reply.await
            }
        };
        result.unwrap_or_else(|_| {
            Err(StoreError::interrupted(
                "the batch request that included this renewal was cancelled",
            ))
        })
    }

    /// Sends all pending renewals of the pool, and gives each caller its results.
    async fn send_waiting(&self, pool: &Pool, connection: &Pooled) {
        let mut waiting = std::mem::take(&mut *pool.renewals.lock());
        waiting.retain(|(_, sender)| !sender.is_closed());
        // Another caller obtained a connection first, and is sending our renewal for us.
        if waiting.is_empty() {
            return;
        }

        let all: Vec<_> = waiting
            .iter()
            .flat_map(|(locks, _)| locks)
            .map(OwnedLock::get)
            .collect();
        let mut results = self
            .send_renewals(connection, &all)
            .await
            .map(Vec::into_iter);

        for (locks, sender) in waiting {
            // Ignore a failed send, because the caller may have been cancelled while the statement
            // ran.
            let _ = sender.send(
                results
                    .as_mut()
                    .map(|all| all.take(locks.len()).collect())
                    .map_err(|error| error.clone()),
            );
        }
    }

    /// Sends one `renew.sql`, and returns the result for each lock.
    async fn send_renewals(&self, connection: &Pooled, locks: &[Lock<'_>]) -> Renewals {
        let mut time = self.time;
        let in_flight = &self.pools.pool()?.renewals_in_flight;
        let _counted = in_flight.count();
        if in_flight.get() > 1 {
            // Several connections are now busy with renewals, and they might all be dead. Use a
            // shorter timeout, so that the pool has a free slot by the time we send a ping to check
            // for an outage.
            time = (time / 2).min(COMMAND_TIMEOUT);
        }

        let (keys, tokens) = keys_and_tokens(locks);
        let ttls: Vec<_> = locks.iter().map(|lock| millis(lock.ttl)).collect();
        let has_shared_locks = locks.iter().any(|lock| lock.mode.is_shared());
        let limits = Limits {
            lock_timeout: RENEWAL_LOCK_TIMEOUT,
            ..Limits::within(time)
        };

        let rows = connection
            .ask(
                &self.query,
                &[&keys, &tokens, &ttls, &has_shared_locks],
                limits,
            )
            .await?;

        // The reply lists the 1-based position of each renewed lock. A negative position means that
        // the lock was revoked.
        let places = HashSet::<i64>::from_iter(column(&rows)?);
        let result = |place: i64| {
            if places.contains(&place) {
                Ok(Renewed::Extended)
            } else if places.contains(&-place) {
                Err(StoreError::revoked())
            } else {
                Ok(Renewed::Lost)
            }
        };
        Ok((1..).take(locks.len()).map(result).collect())
    }
}
