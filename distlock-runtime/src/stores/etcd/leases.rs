//! etcd's leases. Keys with about the same ttl share one, and none is kept alive: a renewal moves its key to a newer lease.
//!
//! So an unrenewed lock ends by itself, and no lock depends on a keep-alive, which a leader without a quorum still confirms.
//!
//! A restart or an election starts every lease again, so one of a month might never end. Such leases are listed with the hour of their end,
//! and revoked then. The hours are counted in etcd, each by a lease, so no wall clock can end a result early.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::client::{Client, NO_LEASE, TXN};
use super::layout::Layout;
use super::messages::{Granted, LeaseRequest, Op, Txn, TxnAnswer};
use crate::clock::Time;
use crate::stores::coordination::Reply;

const HOUR: i64 = 3_600;

/// A lease with more keys stalls etcd when it ends.
const MOST_KEYS: u32 = 1_000;

/// By their length in seconds.
#[derive(Default)]
pub(super) struct Leases(Mutex<HashMap<i64, Lease>>);

struct Lease {
    id: i64,
    /// It lasts at least until then.
    end: Time,
    keys: u32,
}

impl Leases {
    /// Returns a lease that lasts for at least `ttl` from now.
    pub(super) async fn lasting(&self, ttl: Duration, client: &Client, layout: &Layout, time: Duration) -> Reply<i64> {
        let (seconds, now) = (seconds(ttl), Time::now());
        let is_usable = |lease: &&mut Lease| lease.keys < MOST_KEYS && lease.end >= now.saturating_add(ttl);
        if let Some(lease) = self.by_length().get_mut(&seconds).filter(is_usable) {
            lease.keys += 1;
            return Ok(lease.id);
        }
        let Granted { id, seconds: granted } = grant(client, seconds, time).await?;
        if seconds > HOUR {
            let end = read_hour(client, layout, time).await?.0 + seconds / HOUR + 2;
            let listed = Txn::of(vec![Op::put(layout.long_lease(end, id), String::new(), id)]);
            client.call::<TxnAnswer>(TXN, &listed, time).await?;
        }
        let mut leases = self.by_length();
        leases.retain(|_, lease| lease.end > now);
        leases.insert(
            seconds,
            Lease { id, end: now.saturating_add(Duration::from_secs(granted.unsigned_abs())), keys: 1 },
        );
        Ok(id)
    }

    /// Somebody has revoked a lease.
    pub(super) fn forget(&self) {
        self.by_length().clear();
    }

    fn by_length(&self) -> MutexGuard<'_, HashMap<i64, Lease>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The length of a lease for a ttl. The rest is the time for which it can be shared.
fn seconds(ttl: Duration) -> i64 {
    let shared = (ttl / 10).min(Duration::from_secs(10)).max(ttl / 100).max(Duration::from_millis(500));
    i64::try_from(ttl.saturating_add(shared).as_millis().div_ceil(1_000)).unwrap_or(i64::MAX)
}

async fn grant(client: &Client, seconds: i64, time: Duration) -> Reply<Granted> {
    client.call("/etcdserverpb.Lease/LeaseGrant", &LeaseRequest { number: seconds }, time).await
}

/// Returns the number of the hour, and whether it is still running.
async fn read_hour(client: &Client, layout: &Layout, time: Duration) -> Reply<(i64, bool)> {
    let read = Txn::of(vec![layout.hours().get(), layout.hour().get()]);
    let mut answer: TxnAnswer = client.call(TXN, &read, time).await?;
    Ok((answer.take_range(0).first().map_or(0, |hours| hours.version), !answer.take_range(1).is_empty()))
}

/// Begins the next hour if the last one is over, and revokes the leases that are overdue.
pub(super) async fn revoke_overdue(client: &Client, layout: &Layout, time: Duration) -> Reply<()> {
    let (mut hour, is_running) = read_hour(client, layout, time).await?;
    if !is_running {
        let lease = grant(client, HOUR, time).await?.id;
        let success =
            vec![Op::put(layout.hour().key, String::new(), lease), Op::put(layout.hours().key, String::new(), 0)];
        let next = Txn { compare: vec![layout.hour().has_revision(0)], success, failure: Vec::new() };
        hour += i64::from(client.call::<TxnAnswer>(TXN, &next, time).await?.succeeded);
    }
    let mut overdue: TxnAnswer = client.call(TXN, &Txn::of(vec![layout.long_leases_until(hour).get()]), time).await?;
    for listed in overdue.take_range(0) {
        match client.call("/etcdserverpb.Lease/LeaseRevoke", &LeaseRequest { number: listed.lease }, time).await {
            Err(error) if error.to_string().contains(NO_LEASE) => {}
            revoked => revoked?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_outlasts_its_ttl_by_a_little() {
        for (millis, expected) in [(100, 1), (800, 2), (30_000, 33), (600_000, 610), (86_400_000, 87_264)] {
            assert_eq!(seconds(Duration::from_millis(millis)), expected);
        }
    }
}
