//! Grants locks that the application's transaction still holds to that transaction's next call.

use std::iter::zip;
use std::time::Duration;

use serde_json::Value;

use super::queue::mode_code;
use super::{PostgresStore, fencing_token, keys_and_tokens, millis};
use crate::base::erased::boxed;
use crate::builtin::postgres::queries::rows::MaybeRow;
use crate::builtin::postgres::queries::{Values, owner};
use crate::store::reuse::{Keeper, Reuse, Reused};
use crate::store::{Grant, Lock, Reply, StoreError};

impl Reuse for PostgresStore {
    fn reuse<'a>(
        &'a self,
        locks: &'a [Lock<'a>],
        earlier: &'a [&'a str],
    ) -> Reply<'a, Option<Reused>> {
        boxed(async move {
            let Some(lock) = locks.first() else {
                return Ok(None);
            };

            let (keys, tokens) = keys_and_tokens(locks);
            let (owner, mode, ttl) = (owner::stored(lock), mode_code(lock.mode), millis(lock.ttl));
            let values: Values<'_> = &[&keys, &tokens, &earlier, &owner, &mode, &ttl];
            let query = &self.queries.reuse;
            let rows = self
                .query_for(locks, query, values, Value::default, lock.timeout)
                .await?;

            let row = MaybeRow(rows.first());
            let Some(fence) = row.get("fence")? else {
                // If the request had to be repeated, its first copy may have acquired the locks.
                if self.has_unanswered(locks) {
                    return Err(StoreError::unanswered("the connection was closed"));
                }
                return Ok(None);
            };

            self.leases.insert(locks);
            let grant = Grant {
                fencing_token: fencing_token(fence, lock),
                contended: false,
            };

            let ids: Vec<i64> = row.get("keeper_ids")?.unwrap_or_default();
            let keys: Vec<String> = row.get("keeper_keys")?.unwrap_or_default();
            let keepers = zip(ids, keys).map(|(id, key)| Keeper { id, key }).collect();
            Ok(Some(Reused { grant, keepers }))
        })
    }

    fn has_committed<'a>(&'a self, keepers: &'a [Keeper], timeout: Duration) -> Reply<'a, bool> {
        boxed(async move {
            let ids: Vec<_> = keepers.iter().map(|keeper| keeper.id).collect();
            let values: Values<'_> = &[&ids];
            let rows = self.query(&self.queries.committed, values, timeout).await?;
            Ok(!rows.is_empty())
        })
    }
}
