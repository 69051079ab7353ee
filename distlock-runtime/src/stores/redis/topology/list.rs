//! Lists the locks or results of one server after the other.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::store::{Lock, LockStatus, Pages, StoreError, paged, pages};
use crate::stores::Result;
use crate::stores::redis::operations::inspect::Pattern;
use crate::stores::redis::transport::pool::Pool;

/// How many scripts are in flight. A renewal on the same server waits for no more than these.
const PIPELINE: usize = 64;

struct Cursor<'a> {
    pattern: Pattern<'a>,
    timeout: Duration,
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
    F: Future<Output = Result<LockStatus>> + Send + 'a,
{
    paged(
        Cursor {
            pattern: Pattern {
                prefix,
                suffix: None,
            },
            timeout,
            servers,
            scan: 0,
            spare,
            seen: HashSet::new(),
        },
        move |cursor| async move {
            let (keys, next) = cursor.next_page().await?;
            let found = stream::iter(keys).map(status).buffer_unordered(PIPELINE);
            let locks = found.filter(|found| {
                std::future::ready(!found.as_ref().is_err_and(StoreError::is_foreign))
            });
            Ok((locks.try_collect().await?, next))
        },
    )
}

pub(super) fn list_keys(
    servers: Vec<Arc<Pool>>,
    pattern: Pattern<'_>,
    timeout: Duration,
) -> Pages<'_, String> {
    pages(
        Cursor {
            pattern,
            timeout,
            servers,
            scan: 0,
            spare: 0,
            seen: HashSet::new(),
        },
        Cursor::next_page,
    )
}

impl Cursor<'_> {
    async fn next_page(mut self) -> Result<(Vec<String>, Option<Self>)> {
        let Some(server) = self.servers.last() else {
            return Ok((Vec::new(), None));
        };
        let scan = async || {
            server
                .get(server.connector.connect_timeout())
                .await?
                .scan(self.pattern, self.scan, self.timeout)
                .await
        };
        let found = match scan().await {
            Err(error) if error.is_interrupted() => scan().await,
            found => found,
        };
        let (scan, mut keys) = match found {
            Ok(found) => found,
            Err(error) => {
                self.spare = self.spare.checked_sub(1).ok_or(error)?;
                (0, Vec::new())
            }
        };
        self.scan = scan;
        if scan == 0 {
            self.servers.pop();
        }
        keys.retain(|key| self.seen.insert(key.clone()));
        Ok((keys, (!self.servers.is_empty()).then_some(self)))
    }
}

pub(super) fn about(key: &str, timeout: Duration) -> Lock<'_> {
    Lock {
        timeout,
        ..Lock::new(key, "", Duration::ZERO)
    }
}
