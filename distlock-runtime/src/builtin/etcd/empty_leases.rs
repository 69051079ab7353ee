//! Revokes leases whose keys are gone.
//!
//! The lease of a mark or of a job's state lasts for up to a year, but its keys are usually deleted
//! or moved to a newer lease within seconds. Revoking a lease deletes all of its keys, and etcd has
//! no conditional revocation. A lease is therefore *closed* to new keys before it is revoked.
//!
//! # Data
//!
//! A *revocable* lease has a state key under `%leases/revocable/`, whose name ends with `.open` or
//! `.closed`. Every transaction that attaches a key to the lease requires the lease to be open.
//!
//! # Steps
//!
//! 1. Look up the lease's keys. Leave the lease alone if it has any besides its state key and its
//!    listing (see `leases`).
//! 2. Close the lease. From then on, no transaction can attach a key, however late it arrives.
//! 3. Look up the keys again. If they include the closed state key, the member that answered has
//!    applied all earlier transactions. Revoke the lease if it is still empty.
//!
//! A process runs these steps for its own leases soon after they are granted, and again when it
//! shuts down. Each sweep runs them for the leases of all processes.
//!
//! # Leases of earlier versions
//!
//! Leases created by earlier versions of distlock have no state key and can't be closed. The
//! process that owns such a lease may still attach a mark to it, so the lease is left to expire.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::sleep;
use tracing::debug;

use super::Client;
use super::messages::{KeyValue, LeaseLookup, Op, Range, TimeToLive, Txn};
use crate::base::erased::sort_by_key;
use crate::builtin::Result;
use crate::store::{Cause, StoreError};

/// The timeout of each request here.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How many leases a process examines at once.
const CONCURRENCY: usize = 8;

/// The maximum number of keys that one request lists.
const MAX_PAGE_LEN: i64 = 1_000;

/// The minimum age at which we revoke another process's lease. A younger lease may be about to
/// receive its first key. Revoking it would make that write fail, and the other process retries
/// with a new lease only once.
const MIN_AGE: Duration = Duration::from_secs(2);

/// How long a process waits before each attempt to revoke its own lease. A lease that survives all
/// of these attempts has a long-lived key, and is left to the sweeps.
const OWN_TRIES_SECS: [u64; 4] = [15, 30, 60, 120];

impl Client {
    /// Revokes a lease of this process once it is empty.
    pub(super) async fn revoke_when_empty(self: Arc<Self>, id: i64) {
        self.own_leases.lock().insert(id);

        for seconds in OWN_TRIES_SECS {
            sleep(Duration::from_secs(seconds)).await;
            if let Ok(true) = self.revoke_if_empty(id, Duration::ZERO).await {
                break;
            }
        }

        self.own_leases.lock().remove(&id);
    }

    /// Revokes the empty leases of this process, however young they are.
    pub(super) async fn revoke_own(&self) {
        let own: Vec<i64> = self.own_leases.lock().iter().copied().collect();
        // The cached leases are about to be closed, so later puts need new ones.
        self.leases.lock().retain(|class, _| !class.is_revocable);
        self.revoke_each(own, Duration::ZERO).await;
    }

    /// Revokes the empty leases of all processes.
    pub(super) async fn revoke_empty(&self) -> Result<()> {
        let mut rest = Some(self.layout.lease_states());
        while let Some(range) = rest {
            let mut states;
            (states, rest) = self.page(range).await?;

            // Start with the newest leases, because a short-lived process has time to check only a
            // few, and the older leases have already survived a sweep.
            sort_by_key(&mut states, |state| Reverse(state.mod_revision));
            let ids = states.iter().map(|state| state.lease).collect();
            self.revoke_each(ids, MIN_AGE).await;
        }
        Ok(())
    }

    async fn revoke_each(&self, ids: Vec<i64>, min_age: Duration) {
        let revoke = |id| self.revoke_if_empty(id, min_age);
        let mut revoking = stream::iter(ids).map(revoke).buffer_unordered(CONCURRENCY);
        while let Some(revoked) = revoking.next().await {
            if revoked.is_err_and(|error| is_outage(&error)) {
                break;
            }
        }
    }

    /// Runs the steps in the module's documentation for one lease. Returns whether the lease is
    /// gone.
    async fn revoke_if_empty(&self, id: i64, min_age: Duration) -> Result<bool> {
        let closed = self.layout.closed_lease(id).key;
        let is_closed = |found: &TimeToLive| found.keys.iter().any(|key| key == closed.as_bytes());

        let Some(mut found) = self.look_up(id).await? else {
            return Ok(true);
        };
        if found.age() < min_age || !self.is_empty(&found) {
            return Ok(false);
        }

        if !is_closed(&found) {
            let close = vec![
                self.layout.open_lease(id).delete(),
                Op::put(closed.clone(), String::new(), id),
            ];
            match self.txn(&Txn::of(close), TIMEOUT).await {
                Err(error) if error.is(Cause::LeaseNotFound) => return Ok(true),
                closing => closing?,
            };
            found = self.look_up(id).await?.unwrap_or_default();
        }

        if !is_closed(&found) || !self.is_empty(&found) {
            return Ok(false);
        }
        self.revoke(id, TIMEOUT).await.map(|()| true)
    }

    /// Revokes a lease. Also succeeds if the lease has already expired or another process revoked
    /// it.
    pub(super) async fn revoke(&self, id: i64, time: Duration) -> Result<()> {
        match self
            .call("/etcdserverpb.Lease/LeaseRevoke", &id, time)
            .await
        {
            Err(error) if error.is(Cause::LeaseNotFound) => Ok(()),
            revoked => revoked,
        }
    }

    /// Returns a lease's length, remaining time and keys, or `None` if the lease is gone.
    async fn look_up(&self, id: i64) -> Result<Option<TimeToLive>> {
        let lookup = LeaseLookup {
            id,
            with_keys: true,
        };
        let found: TimeToLive = self
            .call("/etcdserverpb.Lease/LeaseTimeToLive", &lookup, TIMEOUT)
            .await?;
        Ok((found.granted > 0).then_some(found))
    }

    /// Returns `true` if a lease has no keys other than the bookkeeping keys under `%leases/`.
    fn is_empty(&self, found: &TimeToLive) -> bool {
        let folder = self.layout.leases_folder();
        found
            .keys
            .iter()
            .all(|key| key.starts_with(folder.as_bytes()))
    }

    /// Reads the first page of a range. Also returns the rest of the range.
    async fn page(&self, range: Range) -> Result<(Vec<KeyValue>, Option<Range>)> {
        let first = Range {
            limit: MAX_PAGE_LEN,
            ..range.clone()
        };
        let mut answer = self.txn(&Txn::of(vec![first.get()]), TIMEOUT).await?;
        let page = answer.take_range(0);

        let is_full = i64::try_from(page.len()) == Ok(MAX_PAGE_LEN);
        if !is_full {
            return Ok((page, None));
        }

        let rest = page.last().map(|last| Range {
            key: format!("{}\0", String::from_utf8_lossy(&last.key)),
            ..range
        });
        Ok((page, rest))
    }
}

/// Logs a failure to revoke a lease. Returns `true` for a transient error, which suggests an outage
/// that would make the remaining revocations fail too.
fn is_outage(error: &StoreError) -> bool {
    debug!(target: "distlock", %error, "failed to revoke an empty etcd lease");
    error.is_transient()
}
