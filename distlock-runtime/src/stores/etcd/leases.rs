//! etcd's leases. Keys with about the same ttl share one, and none is kept alive: a renewal moves
//! its key to a newer lease.
//!
//! So an unrenewed lock ends by itself, and no lock depends on a keep-alive, which a leader without
//! a quorum still confirms.
//!
//! A restart or an election starts every lease again, so one might never end. So long leases, and
//! those of results, are listed with the hour of their end, and revoked then. The hours are counted
//! in etcd, each by a lease, so no wall clock can end a result early.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join;
use tokio::sync::watch;

use super::Client;
use super::messages::{Granted, Op, Txn};
use crate::clock::Time;
use crate::store::{Cause, StoreError, is_mark};
use crate::stores::Result;

const HOUR: i64 = 3_600;

/// A lease with more keys stalls etcd when it ends.
const MAX_KEYS: u32 = 1_000;

/// At each put of a user other than root, a current etcd checks the right to every key of the
/// lease.
const MAX_CHECKED_KEYS: u32 = 50;

/// Further callers don't wait for a grant that takes longer than this. Its connection may be dead.
const SLOW_GRANT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) id: i64,
    /// The hour under which it has to be listed.
    pub(super) last_hour: Option<i64>,
}

pub(super) struct SharedLease {
    grant: LeaseGrant,
    asked: Time,
    keys: u32,
}

/// The store's thread asks for a lease, so a stalled caller delays no other.
#[derive(Clone)]
pub(super) struct LeaseGrant(watch::Receiver<Option<Result<Lease>>>);

pub(super) struct Hour {
    number: i64,
    /// That of the key whose lease measures the hour, or 0 if the hour is over.
    revision: i64,
    first_seen: Time,
}

impl Client {
    /// Reserves room for one key on a lease that lasts for at least `ttl` from now.
    pub(super) fn reserve_lease(
        self: &Arc<Self>,
        ttl: Duration,
        name: &str,
        time: Duration,
    ) -> LeaseGrant {
        let now = Time::now();
        let lease = seconds(ttl, is_mark(name));
        let class = (lease, self.layout.is_result(name) || lease > HOUR);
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
        let grant = self.ask_for_lease(class, time.max(SLOW_GRANT));
        latest.retain(|(seconds, _), shared| now.saturating_since(shared.asked) < length(*seconds));
        // The listing is a key of the lease, too.
        latest.insert(
            class,
            SharedLease {
                grant: grant.clone(),
                asked: now,
                keys: 1 + u32::from(class.1),
            },
        );
        grant
    }

    fn ask_for_lease(
        self: &Arc<Self>,
        (seconds, is_listed): (i64, bool),
        time: Duration,
    ) -> LeaseGrant {
        let (sender, receiver) = watch::channel(None);
        let client = self.clone();
        self.runtime.spawn(async move {
            let hour = async {
                if is_listed {
                    client.read_hour(time).await.map(Some)
                } else {
                    Ok(None)
                }
            };
            let lease =
                try_join(client.grant(seconds, time), hour)
                    .await
                    .map(|(Granted { id }, hour)| Lease {
                        id,
                        last_hour: hour.map(|hour| hour.number + seconds / HOUR + 2),
                    });
            sender.send_replace(Some(lease));
        });
        LeaseGrant(receiver)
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
        let revision = answer
            .take_range(1)
            .first()
            .map_or(0, |hour| hour.mod_revision);
        Ok(Hour {
            number,
            revision,
            first_seen: Time::now(),
        })
    }

    /// Begins the next hour if the last one is over, and revokes the leases that are overdue.
    /// Restarts prolong the lease of an hour, too. So an hour is also over once this process has
    /// `seen` it for that long.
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
            revision,
            first_seen,
        } = *seen.get_or_insert(found);
        if revision == 0 || first_seen.age().as_secs() >= HOUR.unsigned_abs() {
            let lease = self.grant(HOUR, time).await?.id;
            let success = vec![
                Op::put(self.layout.timer().key, String::new(), lease),
                Op::put(self.layout.hours().key, String::new(), 0),
            ];
            let next = Txn::when(self.layout.timer().has_revision(revision), success);
            hour += i64::from(self.txn(&next, time).await?.succeeded);
        }
        for listed in self.get(self.layout.long_leases_until(hour), time).await? {
            match self
                .call("/etcdserverpb.Lease/LeaseRevoke", &listed.lease, time)
                .await
            {
                Err(error) if error.is(Cause::LeaseNotFound) => {}
                revoked => revoked?,
            }
        }
        Ok(())
    }
}

impl LeaseGrant {
    pub(super) async fn lease(mut self) -> Result<Lease> {
        match self.0.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(lease))) => Ok(*lease),
            Ok(Some(Err(error))) => Err(error.clone().nothing_done()),
            _ => Err(StoreError::transient("the store's thread has ended")),
        }
    }
}

/// The length of a lease for a ttl. The rest is the time for which it can be shared. Up to half of
/// that is rounded away, so that similar times have the same length.
///
/// The lease of a mark is shared for 10 s at most, because its rest tells the mark's age.
fn seconds(ttl: Duration, is_mark: bool) -> i64 {
    let floor = if is_mark { Duration::ZERO } else { ttl / 100 };
    let shared = (ttl / 10)
        .min(Duration::from_secs(10))
        .max(floor)
        .max(Duration::from_millis(500));
    let step = 1 << (shared.as_secs() / 2).max(1).ilog2();
    i64::try_from(ttl.saturating_add(shared).as_millis().div_ceil(1_000) / step * step)
        .unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_outlasts_its_ttl_by_a_little() {
        for (millis, expected) in [
            (100, 1),
            (800, 2),
            (30_000, 33),
            (600_000, 608),
            (86_400_000, 87_040),
        ] {
            assert_eq!(seconds(Duration::from_millis(millis), false), expected);
        }
    }
}
