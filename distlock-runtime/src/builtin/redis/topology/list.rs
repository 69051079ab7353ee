//! Lists the locks that a scan finds, page by page.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::scan::Scan;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::protocol::errors::is_forbidden_key;
use crate::store::{Lock, LockStatus, Pages, paged};

/// The maximum number of status scripts in flight. The limit keeps a renewal on the same server
/// from queuing behind too many of them.
const PIPELINE: usize = 64;

/// Lists the `status` of each lock that `scan` finds, skipping keys that contain something other
/// than a lock.
///
/// With `keys=bare`, other programs use the same key names, and their locks look like any other
/// data. In that mode, a key is listed only if distlock holds it.
pub(super) fn list<'a, F>(
    scan: Scan<'a>,
    status: impl Fn(String) -> F + Copy + Send + Sync + 'a,
) -> Pages<'a>
where
    F: Future<Output = Result<LockStatus>> + Send + 'a,
{
    let is_bare = scan
        .servers()
        .iter()
        .any(|server| server.connector.endpoint.setup.identity.is_bare());

    paged(scan, move |scan| async move {
        let (keys, next) = scan.next_page().await?;
        let found = stream::iter(keys)
            .map(|key| boxed(status(key)))
            .buffer_unordered(PIPELINE);
        let locks = found.filter(|found| {
            std::future::ready(match found {
                Ok(lock) => !is_bare || lock.holders.iter().any(|it| it.token.is_some()),
                // `SCAN` also returns application keys that our user isn't allowed to read, so skip
                // those.
                Err(error) if is_bare && is_forbidden_key(error) => false,
                Err(error) => !error.is_foreign(),
            })
        });
        Ok((locks.try_collect().await?, next))
    })
}

/// Returns a lock without a token, for a status request.
pub(super) fn about(key: &str, timeout: Duration) -> Lock<'_> {
    Lock {
        timeout,
        ..Lock::new(key, "", Duration::ZERO)
    }
}
