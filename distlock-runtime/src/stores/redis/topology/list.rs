//! Lists the locks or results of one server after the other.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::store::{Lock, LockStatus, Pages, StoreError, paged, pages};
use crate::stores::redis::operations::inspect::Pattern;
use crate::stores::redis::transport::pool::Pool;

/// How many scripts are in flight. A renewal on the same server waits for no more than these.
const PIPELINE: usize = 64;

struct Cursor {
    /// The last one is being scanned.
    servers: Vec<Arc<Pool>>,
    scan: u64,
    /// How many more servers may fail.
    spare: usize,
    /// `SCAN` may repeat a name, and several servers may have it.
    seen: HashSet<String>,
}

/// Scans all servers, of which `spare` may fail, and asks for the `status` of each key.
pub(super) fn list<'a, F>(
    servers: Vec<Arc<Pool>>,
    spare: usize,
    prefix: &'a str,
    timeout: Duration,
    status: impl Fn(String) -> F + Copy + Send + Sync + 'a,
) -> Pages<'a>
where
    F: Future<Output = Result<LockStatus, StoreError>> + Send + 'a,
{
    paged(Cursor { servers, scan: 0, spare, seen: HashSet::new() }, move |mut cursor| async move {
        let keys = cursor.next_keys(Pattern { prefix, suffix: None }, timeout).await?;
        let found = stream::iter(keys).map(status).buffer_unordered(PIPELINE);
        let locks = found.filter(|found| std::future::ready(!found.as_ref().is_err_and(StoreError::is_foreign)));
        Ok((locks.try_collect().await?, (!cursor.servers.is_empty()).then_some(cursor)))
    })
}

pub(super) fn list_keys(servers: Vec<Arc<Pool>>, pattern: Pattern<'_>, timeout: Duration) -> Pages<'_, String> {
    pages(Cursor { servers, scan: 0, spare: 0, seen: HashSet::new() }, move |mut cursor| async move {
        let keys = cursor.next_keys(pattern, timeout).await?;
        Ok((keys, (!cursor.servers.is_empty()).then_some(cursor)))
    })
}

impl Cursor {
    async fn next_keys(&mut self, pattern: Pattern<'_>, timeout: Duration) -> Result<Vec<String>, StoreError> {
        let Some(server) = self.servers.last() else { return Ok(Vec::new()) };
        let scan =
            async || server.get(server.connector.connect_timeout()).await?.scan(pattern, self.scan, timeout).await;
        let found = match scan().await {
            Err(error) if error.is_interrupted() => scan().await,
            found => found,
        };
        let mut keys;
        (self.scan, keys) = match found {
            Ok(found) => found,
            Err(error) => {
                self.spare = self.spare.checked_sub(1).ok_or(error)?;
                (0, Vec::new())
            }
        };
        if self.scan == 0 {
            self.servers.pop();
        }
        keys.retain(|key| self.seen.insert(key.clone()));
        Ok(keys)
    }
}

pub(super) fn about(key: &str, timeout: Duration) -> Lock<'_> {
    Lock { timeout, ..Lock::new(key, "", Duration::ZERO) }
}
