//! Reads and replaces saved results.

use serde_json::json;

use super::{PostgresStore, millis};
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::postgres::queries::Values;
use crate::builtin::postgres::queries::rows::MaybeRow;
use crate::store::{Lock, Replacement, key_is_busy};

impl PostgresStore {
    /// Returns the saved result from a reply. If the reply contains only the result's length,
    /// downloads the result.
    pub(super) async fn result_in(
        &self,
        row: &MaybeRow<'_>,
        lock: &Lock<'_>,
    ) -> Result<Option<String>> {
        let result = row.get("result")?;
        let bytes = row.get::<i32>("result_bytes")?;
        let (None, Some(bytes)) = (&result, bytes) else {
            return Ok(result);
        };

        let values: Values<'_> = &[&lock.key];
        let read = self.query_for(
            &[],
            &self.queries.download,
            values,
            || json!({ "key": lock.key }),
            lock.timeout,
        );

        let pool = self.pools.pool()?;
        let rows = boxed(
            pool.downloads
                .run(bytes.unsigned_abs() as usize, lock.timeout, read),
        )
        .await?;
        MaybeRow(rows.first()).get("result")
    }

    /// Replaces a result with a compare-and-swap, using group commit.
    pub(super) async fn replace(
        &self,
        lock: &Lock<'_>,
        replacement: Replacement<'_>,
    ) -> Result<Option<String>> {
        let Replacement { old, new, keep } = replacement;
        let keep = millis(keep);
        let tail = lock.tail_of(old);
        let expected = tail.or(old);
        let is_tail = tail.is_some();

        let values: Values<'_> = &[&lock.key, &expected, &new, &keep, &is_tail];
        let member = || {
            json!({
                "key": lock.key, "old": expected, "new": new, "keep": keep, "is_tail": is_tail,
            })
        };
        let rows = self
            .query_for(&[], &self.queries.replace, values, member, lock.timeout)
            .await?;

        let row = MaybeRow(rows.first());
        if row.get("is_replaced")? == Some(true) {
            return Ok(replacement.done());
        }

        let found = self.result_in(&row, lock).await?;
        if found.as_deref() == old {
            return Err(key_is_busy());
        }
        Ok(found)
    }
}
