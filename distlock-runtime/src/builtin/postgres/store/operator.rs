//! The requests that operators make: reading a lock's status, and revoking a lock.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::PostgresStore;
use crate::base::clock::from_unix_millis;
use crate::builtin::Result;
use crate::builtin::postgres::queries::rows::{MaybeRow, column};
use crate::builtin::postgres::queries::{Values, owner};
use crate::store::{Holder, Lock, LockMode, LockStatus, SavedResult, StoreError, Waiter};

/// How long to wait before trying again to revoke a holder whose row was locked.
const PAUSE: Duration = Duration::from_millis(10);

impl PostgresStore {
    /// Returns the status of each key that has a holder, a waiter or a result, sorted by key. If
    /// there is a `token`, other readers, permit holders and waiters are left out.
    pub(super) async fn statuses(
        &self,
        keys: Vec<String>,
        token: Option<&str>,
        time: Duration,
    ) -> Result<Vec<LockStatus>> {
        let mut by_key = BTreeMap::new();
        let values: Values<'_> = &[&keys, &token];
        for row in self.query(&self.queries.status, values, time).await? {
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

    /// Revokes the holder that has the token of `lock`, and returns it. A holder whose lock is held
    /// by an open transaction is returned without being revoked.
    pub(super) async fn revoke_holders(&self, lock: Lock<'_>) -> Result<Vec<Holder>> {
        let deadline = Instant::now() + lock.timeout;
        let mut done = Vec::new();

        // `revoke.sql` doesn't return a holder whose row is locked, whose token has changed, or
        // that was revoked by a request whose reply was lost. Only the status tells these apart.
        loop {
            let status = self.statuses(vec![lock.key.to_owned()], Some(lock.token), lock.timeout);
            let mut holders = status.await?.pop().map_or_else(Vec::new, |it| it.holders);

            holders.retain(|it| it.has_token(lock.token));
            done.extend(holders.extract_if(.., |it| it.is_revoked || it.is_kept_by_transaction));
            if holders.is_empty() {
                return Ok(done);
            }

            let tokens: Vec<_> = holders.iter().map(|holder| &holder.token).collect();
            let rows = self
                .query(&self.queries.revoke, &[&lock.key, &tokens], lock.timeout)
                .await?;
            let revoked = HashSet::<Option<String>>::from_iter(column(&rows)?);
            done.extend(holders.extract_if(.., |holder| {
                holder.is_revoked = revoked.contains(&holder.token);
                holder.is_revoked
            }));

            if holders.is_empty() {
                return Ok(done);
            }
            if Instant::now() > deadline {
                return Err(StoreError::unanswered(
                    "some holders were not revoked, because other transactions kept locking or \
                     changing their rows until the request timed out",
                ));
            }
            sleep(PAUSE).await;
        }
    }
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
