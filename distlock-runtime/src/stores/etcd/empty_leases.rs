//! Revokes the leases whose keys are gone.
//!
//! The lease of a mark or of a job's state lasts for up to a year, and its keys are usually deleted
//! or moved to a newer lease within seconds. A revocation deletes all keys of a lease, and etcd
//! can't make it conditional. So a lease is closed for further keys before it is revoked.
//!
//! # Data
//!
//! A *revocable* lease has a state key below `%leases/revocable/`, which ends with `.open` or
//! `.closed`. Each transaction that attaches a key to the lease requires that it is open.
//!
//! # Steps
//!
//! 1. Look up the keys of the lease. Leave it alone if it has others than its state and its listing.
//! 2. Close the lease. From then on, no transaction can attach a key, however late it arrives.
//! 3. Look up the keys again. If they include the closed state, the member that has answered has
//!    applied all earlier transactions. Revoke the lease if it is still empty.
//!
//! A process does that for its own leases soon after their grant, and at its shutdown. It does it
//! for all leases when it starts, and periodically.
//!
//! # Leases of earlier versions
//!
//! These have an empty listing and no state, and can't be closed. But their process gives them keys
//! only for [`MAX_EXACT_SHARING`] after the grant, and gives up on a request after its timeout. So
//! an empty one is revoked after a further [`MAX_REQUEST_DELAY`].
//!
//! A paused process may still send its request later. After the revocation, etcd refuses it. Each
//! such transaction also writes the listing, so the store's history shows one that has arrived
//! between the lookup and the revocation. Its keys are then written again from that history.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::sleep;
use tracing::{debug, warn};

use super::batches::Scope;
use super::leases::{LeaseFit, MAX_EXACT_SHARING, is_exact_length};
use super::messages::{KeyValue, LeaseLookup, Op, Range, Revoked, TimeToLive, Txn};
use super::sender::put;
use super::{Client, Etcd};
use crate::store::{Cause, StoreError};
use crate::stores::Result;

/// The timeout of each request here.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How many leases a process examines at once.
const CONCURRENCY: usize = 8;

/// The limit on the keys that one request lists.
const MAX_PAGE_LEN: i64 = 1_000;

/// The age from which another process's lease is revoked. A younger one may be about to get its
/// first key, and its process asks for a new lease only once.
const MIN_AGE: Duration = Duration::from_secs(2);

/// When a process examines its own lease, counted from the previous try. After that, the lease has a
/// long-lived key, and is left to the periodic pass.
const OWN_TRIES_SECS: [u64; 4] = [15, 30, 60, 120];

/// How long a request of an earlier version is assumed to be on its way.
const MAX_REQUEST_DELAY: Duration = Duration::from_secs(60);

/// The age from which the lease of an earlier version is revoked.
pub(super) const MIN_UNCLOSABLE_AGE: Duration = MAX_EXACT_SHARING.saturating_add(MAX_REQUEST_DELAY);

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
        self.leases.lock().retain(|class, _| !class.is_revocable);
        self.revoke_each(own, Duration::ZERO).await;
    }

    /// Revokes the empty leases of all processes.
    pub(super) async fn revoke_empty(&self) -> Result<()> {
        let mut rest = Some(self.layout.lease_states());
        while let Some(range) = rest {
            let mut states;
            (states, _, rest) = self.page(range).await?;
            // Older leases have survived a pass, and a short-lived process gets through only a few.
            states.sort_unstable_by_key(|state| Reverse(state.mod_revision));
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

    /// Takes the module's steps for one lease. Returns whether the lease is gone.
    async fn revoke_if_empty(&self, id: i64, min_age: Duration) -> Result<bool> {
        let closed = self.layout.closed_lease(id).key;
        let is_closed = |found: &TimeToLive| found.keys.iter().any(|key| key == closed.as_bytes());
        let Some(mut found) = self.look_up(id, true).await? else {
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
            found = self.look_up(id, true).await?.unwrap_or_default();
        }
        if !is_closed(&found) || !self.is_empty(&found) {
            return Ok(false);
        }
        self.revoke(id, TIMEOUT).await.map(|_| true)
    }

    /// Revokes a lease, and returns the revision at which its keys were deleted. Returns `None` if
    /// it has expired, or another process has revoked it.
    pub(super) async fn revoke(&self, id: i64, time: Duration) -> Result<Option<i64>> {
        match self
            .call("/etcdserverpb.Lease/LeaseRevoke", &id, time)
            .await
        {
            Err(error) if error.is(Cause::LeaseNotFound) => Ok(None),
            revoked => revoked.map(|revoked: Revoked| Some(revoked.revision())),
        }
    }

    /// Returns the times of a lease, or `None` if it is gone.
    async fn look_up(&self, id: i64, with_keys: bool) -> Result<Option<TimeToLive>> {
        let lookup = LeaseLookup { id, with_keys };
        let found: TimeToLive = self
            .call("/etcdserverpb.Lease/LeaseTimeToLive", &lookup, TIMEOUT)
            .await?;
        Ok((found.granted > 0).then_some(found))
    }

    /// Returns whether a lease has no other keys than its listing and its state.
    fn is_empty(&self, found: &TimeToLive) -> bool {
        let folder = self.layout.leases_folder();
        found
            .keys
            .iter()
            .all(|key| key.starts_with(folder.as_bytes()))
    }

    /// Reads the first page of a range. Also returns the store's revision, and the rest of the range.
    async fn page(&self, range: Range) -> Result<(Vec<KeyValue>, i64, Option<Range>)> {
        let first = Range {
            limit: MAX_PAGE_LEN,
            ..range.clone()
        };
        let mut answer = self.txn(&Txn::of(vec![first.get()]), TIMEOUT).await?;
        let page = answer.take_range(0);
        let rest = page
            .last()
            .filter(|_| i64::try_from(page.len()) == Ok(MAX_PAGE_LEN))
            .map(|last| Range {
                key: format!("{}\0", String::from_utf8_lossy(&last.key)),
                ..range
            });
        Ok((page, answer.revision(), rest))
    }
}

impl Etcd {
    /// Revokes the empty leases of earlier versions. Returns whether one was too young for that.
    pub(super) async fn revoke_unclosable(&self) -> Result<bool> {
        let mut has_young = false;
        let mut rest = Some(self.layout.long_leases());
        while let Some(range) = rest {
            let (mut listings, revision);
            (listings, revision, rest) = self.client.page(range).await?;
            listings.retain(|listing| listing.value.is_empty());
            // Processes that start together then examine different leases.
            fastrand::shuffle(&mut listings);
            let revoke = |listing| self.revoke_if_abandoned(listing, revision);
            let mut revoking = stream::iter(listings)
                .map(revoke)
                .buffer_unordered(CONCURRENCY);
            while let Some(is_young) = revoking.next().await {
                match is_young {
                    Err(error) if is_outage(&error) => return Err(error),
                    is_young => has_young |= is_young.unwrap_or(false),
                }
            }
        }
        Ok(has_young)
    }

    /// Revokes the lease of a `listing` that was read at `revision`, if it is empty and gets no more
    /// keys. Returns whether it is too young for that.
    async fn revoke_if_abandoned(&self, listing: KeyValue, revision: i64) -> Result<bool> {
        let (client, id) = (&self.client, listing.lease);
        // The other leases have results, and end with them.
        let found = client.look_up(id, false).await?;
        let Some(found) = found.filter(|found| is_exact_length(found.granted)) else {
            return Ok(false);
        };
        if found.age() < MIN_UNCLOSABLE_AGE {
            return Ok(true);
        }
        let keys = client.look_up(id, true).await?;
        if keys.is_some_and(|keys| client.is_empty(&keys))
            && let Some(revoked) = client.revoke(id, TIMEOUT).await?
        {
            let length = Duration::from_secs(found.granted.unsigned_abs());
            let restored = self.restore(&listing, revision, revoked, length).await;
            restored.inspect_err(|error| {
                warn!(
                    target: "distlock",
                    %error,
                    "an empty lease of an earlier version was revoked, and it is unknown whether it \
                     got a key at that very moment"
                );
            })?;
        }
        Ok(false)
    }

    /// Writes the results again that a lease has got after the revision `read`, and that its
    /// revocation has deleted at the revision `revoked`.
    async fn restore(
        &self,
        listing: &KeyValue,
        read: i64,
        revoked: i64,
        length: Duration,
    ) -> Result<()> {
        let written_since = |range| Range {
            revision: revoked - 1,
            min_mod_revision: read + 1,
            ..range
        };
        let name = Range::of(String::from_utf8_lossy(&listing.key).into_owned());
        if self
            .client
            .get(written_since(name), TIMEOUT)
            .await?
            .is_empty()
        {
            return Ok(());
        }
        let written = self
            .client
            .get(written_since(self.layout.results()), TIMEOUT);
        for lost in written.await? {
            let [name, value] = [&lost.key, &lost.value].map(|it| String::from_utf8_lossy(it));
            if lost.lease == listing.lease && self.layout.is_result(&name) {
                let is_missing = Range::of(name.to_string()).has_revision(0);
                let write = put(name.to_string(), value.into_owned(), length);
                let txn = Op::when(vec![is_missing], vec![write], Vec::new());
                // The revoked lease was exact. A loose one would add to the key's remaining time,
                // and would not be revoked once it is empty.
                self.send_with(Scope::key(&name), vec![txn], LeaseFit::Exact, TIMEOUT)
                    .await?;
            }
        }
        Ok(())
    }
}

/// Logs the error for one lease, and returns whether the others would fail, too.
fn is_outage(error: &StoreError) -> bool {
    debug!(target: "distlock", %error, "an empty lease was not revoked");
    error.is_transient()
}
