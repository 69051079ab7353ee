//! Sends the store's queries, and tracks acquisitions that received no reply.
//!
//! Because requests use several connections, an acquisition that received no reply may reach the
//! server after its own release. To handle this, we record its locks as *unanswered*. Releasing an
//! unanswered lock leaves a tombstone row, with the state `left`, which makes the server reject the
//! late acquisition.

use std::mem::DropGuard;
use std::time::Duration;

use serde_json::Value;

use super::PostgresStore;
use crate::base::erased::boxed;
use crate::builtin::postgres::connecting::limits::{Limits, Reuse};
use crate::builtin::postgres::errors::is_connection_limit;
use crate::builtin::postgres::pooling::pools::Purpose;
use crate::builtin::postgres::queries::{Query, Rows, Values};
use crate::store::{Lock, StoreError};

impl PostgresStore {
    /// Sends a query that is safe to repeat, outside any batch.
    pub(super) async fn query(&self, query: &Query, values: Values<'_>, time: Duration) -> Rows {
        self.pools.query(Purpose::Other, query, values, time).await
    }

    /// Sends a query that may acquire `locks`, in a batch if possible. Retries once if the
    /// connection turns out to be closed.
    ///
    /// If a request gets no reply, or this future is dropped, `locks` are recorded as unanswered.
    pub(super) async fn query_for(
        &self,
        locks: &[Lock<'_>],
        query: &Query,
        values: Values<'_>,
        member: impl Fn() -> Value,
        time: Duration,
    ) -> Rows {
        self.cleaning.note_use();
        self.pools.stop_yielding();
        if !locks.is_empty() {
            self.pools.connect_watchdog().await?;
            if !self.checks.has_verified_rights() {
                boxed(self.checks.verify_rights(&self.pools, &self.schema)).await?;
            }
        }

        let note_unanswered = || {
            for lock in locks {
                self.unanswered.change(lock, |entry| *entry = Some(()));
            }
        };
        let guard = DropGuard::new((), |()| note_unanswered());

        let limits = if locks.is_empty() {
            Limits::within(time)
        } else {
            Limits::reusing(time, Reuse::Similar)
        };
        let mut rows = self.pools.query_once(query, values, &member, limits).await;
        if rows.as_ref().is_err_and(StoreError::is_interrupted) {
            // Even if the retry succeeds, the first request may still arrive later.
            note_unanswered();
            rows = self
                .pools
                .query_once(query, values, &member, limits)
                .await
                .map_err(StoreError::after_unanswered);
        }

        if rows.as_ref().is_err_and(is_connection_limit) {
            self.pools.yield_connections(&self.leases);
        }

        if !rows.as_ref().is_err_and(StoreError::is_unanswered) {
            DropGuard::dismiss(guard);
        }
        rows
    }

    /// Returns whether an earlier request for any of `locks` may still arrive.
    pub(super) fn has_unanswered(&self, locks: &[Lock<'_>]) -> bool {
        !self.unanswered.is_empty()
            && locks
                .iter()
                .any(|lock| self.unanswered.change(lock, |entry| entry.is_some()))
    }
}
