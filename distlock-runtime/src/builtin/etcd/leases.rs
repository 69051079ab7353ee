//! Makes keys expire by attaching them to etcd leases.
//!
//! # Shared leases
//!
//! Keys with similar ttls share a lease, so most writes don't need to request a new one. A lease is
//! slightly longer than the ttl (see [`seconds`]). The newest lease of each length is cached, and
//! new keys are attached to it as long as it has room and its remaining time covers their ttl. The
//! remaining time is measured from before the lease was requested, so a key never expires before
//! its ttl.
//!
//! Leases are never kept alive. Instead, a renewal rewrites its key with a newer lease. A lock that
//! isn't renewed therefore expires automatically, and no lock depends on a keep-alive, which a
//! leader confirms even if it has lost its quorum.
//!
//! # Revoking overdue leases
//!
//! A restart or an election resets every lease to its full length, so a long lease might never
//! expire. To revoke such leases, the store counts hours in etcd itself, so that a wrong wall clock
//! can't make a result expire early:
//!
//! 1. The `%hour` key has a one-hour lease. After it expires, the next process that notices
//!    recreates it and writes `%hours`, using a compare-and-swap. The version of `%hours` is the
//!    number of the current hour. The timer's lease is requested only after that write, so that a
//!    delay can't shorten the new hour.
//! 2. A lease that is longer than an hour, or that holds results, is *listed*. Its *listing* is a
//!    key under `%leases/` that names the hour by which the lease should have expired.
//! 3. Each sweep revokes the listed leases whose hour has arrived.
//!
//! A counted hour can be longer than a real one but never shorter, so no lease is revoked early.
//!
//! A long lease for marks or job state is revoked once those keys are gone (see `empty_leases.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join};
use tokio::sync::watch;

use super::Client;
use super::messages::{Granted, Op, Txn};
use crate::base::clock::Time;
use crate::builtin::Result;
use crate::builtin::coordination::repeat_if_interrupted;
use crate::store::StoreError;

/// One hour in seconds.
const HOUR: i64 = 3_600;

/// The maximum number of keys on one lease. With more keys, etcd stalls when the lease expires.
const MAX_KEYS: u32 = 1_000;

/// The maximum number of keys on one lease for a client with a login or a certificate. It is lower
/// because, for users other than root, current versions of etcd check the permissions of every key
/// on the lease during each put.
const MAX_CHECKED_KEYS: u32 = 50;

/// How long new callers can join a lease request that is still waiting for its reply. After that,
/// they send a new request, because the first one's connection may be dead.
const SLOW_GRANT: Duration = Duration::from_secs(2);

/// The longest time during which new keys are attached to a `LeaseFit::Exact` lease. See
/// [`seconds`].
const MAX_EXACT_SHARING: Duration = Duration::from_secs(10);

/// Leases of up to this many seconds aren't revoked when their keys are gone. They are left to
/// expire.
const MAX_UNREVOKED_SECS: i64 = 300;

/// The value stored in a *listing*, the key that schedules a lease for revocation. If the value
/// were empty, some earlier versions of distlock would revoke the lease while new keys could still
/// be attached to it.
pub(super) const LISTED: &str = "2";

/// How much longer a lease can last than the ttl of its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseFit {
    /// The lease may exceed a long ttl by 1%, so that many keys can share the lease.
    Loose,
    /// The lease stays close to the ttl, so that a mark's age can be derived from the lease's
    /// remaining time. However long the ttl is, new keys are attached to the lease for at most
    /// [`MAX_EXACT_SHARING`].
    ///
    /// If the lease is longer than `MAX_UNREVOKED_SECS`, it is revoked once its keys are gone.
    Exact,
}

/// The properties that the keys on one lease have in common.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Class {
    /// The length of the lease.
    seconds: i64,
    is_listed: bool,
    /// Whether the lease is revoked once its keys are gone.
    pub(super) is_revocable: bool,
}

/// A lease that etcd has granted.
#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) id: i64,
    pub(super) terms: Terms,
}

/// What a transaction must do in order to attach a key to a lease.
#[derive(Clone, Copy)]
pub(super) enum Terms {
    None,
    /// The transaction writes the key that schedules the lease for revocation in `last_hour`.
    Listed {
        last_hour: i64,
    },
    /// The transaction checks that the lease, which was opened at `revision`, is still open.
    Open {
        revision: i64,
    },
}

/// The newest lease of a class, to which more keys can be attached.
pub(super) struct SharedLease {
    grant: LeaseGrant,
    /// When we requested the lease from etcd. The lease can't have started before this time.
    asked: Time,
    /// The number of keys that have reserved room on the lease.
    keys: u32,
}

/// A pending or finished request for a lease. The request runs on the store's thread, so a stalled
/// caller can't delay the others that share it.
#[derive(Clone)]
pub(super) struct LeaseGrant(watch::Receiver<Option<Result<Lease>>>);

/// A snapshot of the hour counter that the store maintains in etcd to find overdue leases.
pub(super) struct Hour {
    number: i64,
    /// The revision of the key `%hour`, or 0 if that key has expired.
    revision: i64,
    /// Whether the key `%hour` exists, but has no lease yet.
    lacks_lease: bool,
    first_seen: Time,
}

impl Client {
    /// Reserves room for one key on a lease that lasts for at least `ttl` from now.
    pub(super) fn reserve_lease(
        self: &Arc<Self>,
        ttl: Duration,
        fit: LeaseFit,
        name: &str,
        time: Duration,
    ) -> LeaseGrant {
        let now = Time::now();
        let lease = seconds(ttl, fit);
        let class = Class {
            seconds: lease,
            is_listed: self.layout.is_result(name) || lease > HOUR,
            // `LeaseFit::Exact` creates many leases, because each is shared only briefly. Their
            // marks are usually deleted long before the ttl, so unused leases would pile up in etcd
            // unless we revoked them.
            is_revocable: fit == LeaseFit::Exact && lease > MAX_UNREVOKED_SECS,
        };

        let length = |seconds: i64| Duration::from_secs(seconds.unsigned_abs());
        let max_keys = if self.target.has_identity {
            MAX_CHECKED_KEYS
        } else {
            MAX_KEYS
        };
        let is_usable = |shared: &SharedLease| {
            let age = now.saturating_since(shared.asked);
            let works = shared
                .grant
                .0
                .borrow()
                .as_ref()
                .map_or(age < SLOW_GRANT, Result::is_ok);
            works && shared.keys < max_keys && age + ttl <= length(lease)
        };

        let mut latest = self.leases.lock();
        if let Some(shared) = latest.get_mut(&class)
            && is_usable(shared)
        {
            shared.keys += 1;
            return shared.grant.clone();
        }

        // Raise the timeout, because callers that arrive within `SLOW_GRANT` can share this lease
        // request, and their timeouts might be longer than this caller's.
        let time = time.max(self.target.command_timeout).max(SLOW_GRANT);
        let grant = self.ask_for_lease(class, time);

        // Forget the classes whose newest lease has expired.
        latest.retain(|class, shared| now.saturating_since(shared.asked) < length(class.seconds));
        // Count the caller's key, plus the bookkeeping keys under `%leases/` that are attached to
        // the same lease.
        latest.insert(
            class,
            SharedLease {
                grant: grant.clone(),
                asked: now,
                keys: 1 + u32::from(class.is_listed) + u32::from(class.is_revocable),
            },
        );
        grant
    }

    /// Spawns a task on the store's thread to request a new lease from etcd.
    fn ask_for_lease(self: &Arc<Self>, class: Class, time: Duration) -> LeaseGrant {
        let (sender, receiver) = watch::channel(None);
        let client = self.clone();
        self.runtime.spawn(async move {
            // These are a call's first requests, so retry them in case the connection died while
            // idle.
            let grant = repeat_if_interrupted(|| client.grant(class.seconds, time));
            let read_hour = || repeat_if_interrupted(|| client.read_hour(time));
            let hour = OptionFuture::from(class.is_listed.then(read_hour));
            let (id, hour) = match join(grant, hour).await {
                (Ok(Granted { id }), hour) => (id, hour),
                (Err(error), _) => return drop(sender.send_replace(Some(Err(error)))),
            };

            let terms = match hour {
                Some(Ok(hour)) => client.list(id, class, &hour, time).await,
                Some(Err(error)) => Err(error),
                None => Ok(Terms::None),
            };
            let is_usable = terms.is_ok();
            sender.send_replace(Some(terms.map(|terms| Lease { id, terms })));

            if !is_usable {
                // Revoke the lease now, since no caller has received it. We might have failed to
                // record it under `%leases/`, in which case a sweep would never find it.
                let _ = client.revoke(id, time).await;
            } else if class.is_revocable {
                client.revoke_when_empty(id).await;
            }
        });

        LeaseGrant(receiver)
    }

    /// Computes the hour in which a new lease becomes overdue, and returns the `Terms` for using
    /// the lease.
    ///
    /// For a revocable lease, this also writes the keys that schedule its revocation and mark it as
    /// open to new keys.
    async fn list(&self, id: i64, class: Class, now: &Hour, time: Duration) -> Result<Terms> {
        // Add one hour because the division rounds down, and another because the current hour may
        // be almost over.
        let last_hour = now.number + class.seconds / HOUR + 2;
        if !class.is_revocable {
            return Ok(Terms::Listed { last_hour });
        }

        let open = Txn::of(vec![
            Op::put(self.layout.long_lease(last_hour, id), LISTED.to_owned(), id),
            Op::put(self.layout.open_lease(id).key, String::new(), id),
        ]);
        let revision = self.txn(&open, time).await?.revision();
        Ok(Terms::Open { revision })
    }

    async fn grant(&self, seconds: i64, time: Duration) -> Result<Granted> {
        self.call("/etcdserverpb.Lease/LeaseGrant", &seconds, time)
            .await
    }

    async fn read_hour(&self, time: Duration) -> Result<Hour> {
        let read = Txn::of(vec![self.layout.hours().get(), self.layout.timer().get()]);
        let mut answer = self.txn(&read, time).await?;

        let number = answer
            .take_range(0)
            .first()
            .map_or(0, |hours| hours.version);
        let timer = answer.take_range(1).pop();
        Ok(Hour {
            number,
            revision: timer.as_ref().map_or(0, |timer| timer.mod_revision),
            lacks_lease: timer.is_some_and(|timer| timer.lease == 0),
            first_seen: Time::now(),
        })
    }

    /// Advances the hour counter in etcd if the current hour is over, and revokes overdue leases.
    ///
    /// An hour normally ends when the `%hour` key expires, but each restart of etcd extends that
    /// key's lease. An hour therefore also ends once this process has seen the key unchanged for an
    /// hour. `seen` carries that observation between calls.
    pub(super) async fn revoke_overdue(
        &self,
        seen: &mut Option<Hour>,
        time: Duration,
    ) -> Result<()> {
        let found = self.read_hour(time).await?;

        if let Some(old) = seen
            && (old.revision != found.revision || old.number != found.number)
        {
            *seen = None;
        }
        let Hour {
            number: mut hour,
            mut revision,
            mut lacks_lease,
            first_seen,
        } = *seen.get_or_insert(found);
        let set_timer = |lease| Op::put(self.layout.timer().key, String::new(), lease);

        if revision == 0 || first_seen.age().as_secs() >= HOUR.unsigned_abs() {
            let count = Op::put(self.layout.hours().key, String::new(), 0);
            let unchanged = self.layout.timer().has_revision(revision);
            let next = Txn::when(unchanged, vec![set_timer(0), count]);

            // The comparison fails if another process has already advanced the hour counter.
            let answer = self.txn(&next, time).await?;
            hour += i64::from(answer.succeeded);
            revision = answer.revision();
            lacks_lease = answer.succeeded;
        }

        // Any process starts the timer, because the one that counted the hour may have exited.
        if lacks_lease {
            let lease = self.grant(HOUR, time).await?.id;
            let unchanged = self.layout.timer().has_revision(revision);
            self.txn(&Txn::when(unchanged, vec![set_timer(lease)]), time)
                .await?;
        }

        for listed in self.get(self.layout.long_leases_until(hour), time).await? {
            self.revoke(listed.lease, time).await?;
        }
        Ok(())
    }
}

impl LeaseGrant {
    /// Waits for the lease to be granted. An error means that the caller's own request wasn't sent.
    pub(super) async fn lease(mut self) -> Result<Lease> {
        match self.0.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(lease))) => Ok(*lease),
            Ok(Some(Err(error))) => Err(error.clone().nothing_done()),
            _ => Err(StoreError::transient(
                "the store's background thread has stopped",
            )),
        }
    }
}

/// Returns the lease length in seconds for a ttl. The lease is longer than the ttl, and can be
/// shared for that extra time. The length is rounded down, so that similar ttls map to the same
/// length.
fn seconds(ttl: Duration, fit: LeaseFit) -> i64 {
    let floor = match fit {
        LeaseFit::Loose => ttl / 100,
        LeaseFit::Exact => Duration::ZERO,
    };
    let shared = (ttl / 10)
        .min(MAX_EXACT_SHARING)
        .max(floor)
        .max(Duration::from_millis(500));

    let step: u128 = 1 << (shared.as_secs() / 2).max(1).ilog2();
    i64::try_from(ttl.saturating_add(shared).as_millis().div_ceil(1_000) / step * step)
        .unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_lasts_slightly_longer_than_its_ttl() {
        for (millis, expected) in [
            (100, 1),
            (800, 2),
            (30_000, 33),
            (600_000, 608),
            (86_400_000, 87_040),
        ] {
            assert_eq!(
                seconds(Duration::from_millis(millis), LeaseFit::Loose),
                expected
            );
        }
    }
}
