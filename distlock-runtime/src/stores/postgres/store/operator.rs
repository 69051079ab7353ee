//! Looking at locks, and revoking them.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::PostgresStore;
use crate::clock::from_unix_millis;
use crate::store::{Holder, Lock, LockMode, LockStatus, SavedResult, Store, StoreError, Waiter};
use crate::stores::Result;
use crate::stores::postgres::answers::{Answered, column};
use crate::stores::postgres::owner;

/// The pause before a share is tried again whose row was in use.
const PAUSE: Duration = Duration::from_millis(10);

impl PostgresStore {
    pub(super) async fn statuses(
        &self,
        keys: Vec<String>,
        time: Duration,
    ) -> Result<Vec<LockStatus>> {
        let mut by_key = BTreeMap::new();
        for row in self.query(&self.queries.status, &[&keys], time).await? {
            let row = Answered(Some(&row));
            let key: String = row.get("key")?.unwrap_or_default();
            add(
                by_key
                    .entry(key.clone())
                    .or_insert_with(|| LockStatus::new(key)),
                &row,
            )?;
        }
        Ok(by_key.into_values().collect())
    }

    /// Revokes those who hold the lock now, and nobody who gets it meanwhile.
    pub(super) async fn revoke_holders(&self, lock: Lock<'_>) -> Result<Vec<Holder>> {
        let (mut holders, deadline) = (
            self.status(lock).await?.holders,
            Instant::now() + lock.timeout,
        );
        let (mut open, mut revoked) = (revocable(&holders), HashSet::new());
        while !open.is_empty() {
            let tokens: Vec<_> = open.iter().collect();
            revoked.extend(column::<String>(
                &self
                    .query(&self.queries.revoke, &[&lock.key, &tokens], lock.timeout)
                    .await?,
            )?);
            open.retain(|token| !revoked.contains(token));
            if Instant::now() > deadline && !open.is_empty() {
                return Err(StoreError::unanswered(
                    "the rows of some holders stay in use, so these aren't revoked",
                ));
            } else if !open.is_empty() {
                sleep(PAUSE).await;
                open = &open & &revocable(&self.status(lock).await?.holders);
            }
        }
        for holder in &mut holders {
            holder.is_revoked |= holder
                .token
                .as_ref()
                .is_some_and(|token| revoked.contains(token));
        }
        holders.retain(|holder| holder.is_revoked || holder.is_kept_by_transaction);
        Ok(holders)
    }
}

fn revocable(holders: &[Holder]) -> HashSet<String> {
    let revocable = holders
        .iter()
        .filter(|holder| !holder.is_revoked && !holder.is_kept_by_transaction);
    revocable
        .filter_map(|holder| holder.token.clone())
        .collect()
}

fn add(status: &mut LockStatus, row: &Answered<'_>) -> Result<()> {
    let text = |column| row.get::<String>(column).map(Option::unwrap_or_default);
    let ((name, asked_at), token) = (owner::split(text("owner")?), text("token")?);
    let remaining = row
        .get::<i64>("remaining")?
        .map(|millis| Duration::from_millis(millis.max(0).unsigned_abs()));
    let mode = match row.get::<i32>("mode")?.unwrap_or_default() {
        0 => LockMode::Exclusive,
        ..0 => LockMode::Read,
        permits => LockMode::Permits(permits.unsigned_abs()),
    };
    match text("state")?.as_str() {
        "result" => status.result = Some(SavedResult::lasting(remaining)),
        "waits" => status.waiters.push(Waiter::new(name, mode)),
        _ => status.holders.push(Holder {
            token: Some(token.trim_end_matches(".revoked").to_owned()),
            since: from_unix_millis(asked_at.max(row.get("since")?.map_or(0, i64::unsigned_abs))),
            remaining,
            is_revoked: token.ends_with(".revoked"),
            is_kept_by_transaction: row.get("is_kept")?.unwrap_or_default(),
            ..Holder::new(name, mode)
        }),
    }
    Ok(())
}
