//! The requests that operators make: reading a lock's status, and revoking a lock.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::PostgresStore;
use crate::base::clock::from_unix_millis;
use crate::builtin::Result;
use crate::builtin::postgres::queries::owner;
use crate::builtin::postgres::queries::rows::{MaybeRow, column};
use crate::store::{Holder, Lock, LockMode, LockStatus, SavedResult, Store, StoreError, Waiter};

/// How long to wait before trying again to revoke a holder whose row was locked.
const PAUSE: Duration = Duration::from_millis(10);

impl PostgresStore {
    /// Returns the status of each key that has a holder, a waiter or a result, sorted by key.
    pub(super) async fn statuses(
        &self,
        keys: Vec<String>,
        time: Duration,
    ) -> Result<Vec<LockStatus>> {
        let mut by_key = BTreeMap::new();
        for row in self.query(&self.queries.status, &[&keys], time).await? {
            let row = MaybeRow(Some(&row));
            let key: String = row.get("key")?.unwrap_or_default();
            add_row(
                by_key
                    .entry(key.clone())
                    .or_insert_with(|| LockStatus::new(key)),
                &row,
            )?;
        }
        Ok(by_key.into_values().collect())
    }

    /// Revokes the current holders of a lock, without affecting callers that acquire it in the
    /// meantime. Returns the revoked holders, and any whose lock is held by an open transaction.
    ///
    /// If there is a `token`, all other holders are ignored.
    pub(super) async fn revoke_holders(
        &self,
        lock: Lock<'_>,
        token: Option<&str>,
    ) -> Result<Vec<Holder>> {
        let mut holders = self.status(lock).await?.holders;
        holders.retain(|holder| holder.matches(token));

        let deadline = Instant::now() + lock.timeout;
        let mut pending = revocable(&holders);
        let mut revoked = HashSet::new();

        // `revoke.sql` skips any reader or permit holder whose row is locked, so revoking them all
        // may take several attempts.
        while !pending.is_empty() {
            let tokens: Vec<_> = pending.iter().collect();
            revoked.extend(column::<String>(
                &self
                    .query(&self.queries.revoke, &[&lock.key, &tokens], lock.timeout)
                    .await?,
            )?);
            pending.retain(|token| !revoked.contains(token));
            if pending.is_empty() {
                break;
            }

            if Instant::now() > deadline {
                return Err(StoreError::unanswered(
                    "some holders were not revoked, because other transactions kept their rows \
                     locked until the request timed out",
                ));
            }
            sleep(PAUSE).await;

            // Forget the holders that have released the lock meanwhile.
            pending = &pending & &revocable(&self.status(lock).await?.holders);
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

/// Returns the holders' tokens, except for locks that are already revoked or are held by a
/// transaction.
fn revocable(holders: &[Holder]) -> HashSet<String> {
    holders
        .iter()
        .filter(|holder| !holder.is_revoked && !holder.is_kept_by_transaction)
        .filter_map(|holder| holder.token.clone())
        .collect()
}

/// Adds a row of `status.sql` to a status, as a result, a waiter or a holder.
fn add_row(status: &mut LockStatus, row: &MaybeRow<'_>) -> Result<()> {
    let text = |column| row.get::<String>(column).map(Option::unwrap_or_default);
    let (name, asked_at) = owner::split(text("owner")?);
    let token = text("token")?;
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
