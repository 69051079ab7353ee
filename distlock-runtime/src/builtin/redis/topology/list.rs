//! Lists locks or saved results page by page, with `SCAN` on one server after the other.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::protocol::errors::is_forbidden_key;
use crate::builtin::redis::protocol::name::Pattern;
use crate::builtin::redis::transport::pool::Pool;
use crate::store::{Lock, LockStatus, Pages, paged, pages};

/// The most status scripts in flight. A renewal on the same server waits behind no more than these.
const PIPELINE: usize = 64;

/// The position of a listing.
struct Cursor<'a> {
    pattern: Pattern<'a>,
    timeout: Duration,
    /// The servers that are left. The last one is being scanned.
    servers: Vec<Arc<Pool>>,
    /// The `SCAN` cursor on that server.
    scan: u64,
    /// The number of further servers that may fail.
    spare: usize,
    /// The keys returned so far. `SCAN` may repeat a key, and several servers may have it.
    seen: HashSet<String>,
}

/// Lists the `status` of each lock with this prefix. Up to `spare` servers may fail. Skips keys
/// that contain something that isn't a lock. A bare key counts only if distlock holds it, because
/// another program's lock looks like any other data.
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
    let is_bare = servers
        .iter()
        .any(|server| server.connector.endpoint.setup.identity.is_bare());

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
            let found = stream::iter(keys)
                .map(|key| boxed(status(key)))
                .buffer_unordered(PIPELINE);
            let locks = found.filter(|found| {
                std::future::ready(match found {
                    Ok(lock) => !is_bare || lock.holders.iter().any(|it| it.token.is_some()),
                    // `SCAN` also returns the application's keys that our user may not read.
                    Err(error) if is_bare && is_forbidden_key(error) => false,
                    Err(error) => !error.is_foreign(),
                })
            });
            Ok((locks.try_collect().await?, next))
        },
    )
}

/// Lists the keys that match `pattern`. Fails if any server fails.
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
    /// Runs one `SCAN`. Returns its new keys, and the cursor unless this was the last page.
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
            // The server may have closed an idle connection.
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

/// Returns a lock without a token, for a status request.
pub(super) fn about(key: &str, timeout: Duration) -> Lock<'_> {
    Lock {
        timeout,
        ..Lock::new(key, "", Duration::ZERO)
    }
}
