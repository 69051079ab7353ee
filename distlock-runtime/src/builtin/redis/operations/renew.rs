//! Renews locks. Many exclusive locks are renewed in a single command, which is cheaper for both
//! client and server than one command per lock.

use futures_util::future::join;
use redis::Value;

use super::eval::too_few;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::protocol::scripts::{RENEW_ALL, renew_all, renewal};
use crate::builtin::redis::transport::connection::{Connection, left, timeout_of};
use crate::store::{Lock, StoreError, key_is_busy};

/// The reply of the renewal script for each lock: positive for success, 0 if the lock is lost, and
/// -1 if it is revoked.
type Replies = Vec<Result<i64>>;

/// The lowest reply of `renew.lua` that is the digest of another result.
const MIN_DIGEST: i64 = 3;

impl Connection {
    /// Renews locks. If no replies arrive on the connection during the request, marks the
    /// connection as broken so that the next attempt opens a new one.
    pub(crate) async fn renew(&self, locks: &[Lock<'_>], begin: Time) -> Replies {
        let mut replies = self.send_renewals(locks, begin).await;
        for (lock, reply) in locks.iter().zip(&mut replies) {
            if let Ok(digest @ MIN_DIGEST..) = *reply {
                *reply = boxed(self.overwrite_result(lock, digest, begin)).await;
            }
        }

        let is_unanswered =
            |reply: &Result<_>| reply.as_ref().is_err_and(StoreError::is_unanswered);
        if replies.iter().any(is_unanswered) {
            self.retire_if_silent_for(timeout_of(locks));
        }
        replies
    }

    /// Repeats a renewal that found another result, and overwrites the result that has `digest`.
    async fn overwrite_result(&self, lock: &Lock<'_>, digest: i64, begin: Time) -> Result<i64> {
        let script = renewal(lock);
        let command = |eval| {
            let command = script.command(eval, lock, self.identity());
            command.number(digest.unsigned_abs())
        };

        let reply = self.call(&script.source, &command, left(lock.timeout, begin));
        match self.int_reply(reply.await)? {
            MIN_DIGEST.. => Err(key_is_busy()),
            reply => Ok(reply),
        }
    }

    /// Renews exclusive locks in a single command. Shared locks and locks with a result to save get
    /// one command each, as do all locks if there may be several shards.
    async fn send_renewals(&self, locks: &[Lock<'_>], begin: Time) -> Replies {
        if !self.link.capabilities.has_scripts {
            return self.renew_without_scripts(locks, begin).await;
        }
        if !self.endpoint.setup.has_one_shard() {
            return self.run_all(&renewal, locks, begin).await;
        }

        let is_exclusive = |lock: &Lock<'_>| !lock.mode.is_shared() && lock.save.is_none();
        if locks.len() > 1 && locks.iter().all(is_exclusive) {
            return self.renew_together(locks, begin).await;
        }

        let (exclusive, shared): (Vec<Lock<'_>>, Vec<_>) =
            locks.iter().partition(|lock| is_exclusive(lock));
        if exclusive.len() < 2 {
            return self.run_all(&renewal, locks, begin).await;
        }

        let together = self.renew_together(&exclusive, begin);
        let (exclusive, shared) = join(
            boxed(together),
            boxed(self.run_all(&renewal, &shared, begin)),
        )
        .await;

        // Merge the replies back into the order of `locks`.
        let mut exclusive = exclusive.into_iter();
        let mut shared = shared.into_iter();
        let replies = locks.iter().map(|lock| {
            if is_exclusive(lock) {
                exclusive.next()
            } else {
                shared.next()
            }
        });
        replies.map(|reply| reply.unwrap_or_else(too_few)).collect()
    }

    /// Renews exclusive locks with `RENEW_ALL`. Falls back to one command per lock if the server
    /// rejects the script.
    async fn renew_together(&self, locks: &[Lock<'_>], begin: Time) -> Replies {
        let command = |eval| renew_all(eval, locks, self.identity());
        let left = left(timeout_of(locks), begin);
        let replies = match self.call(&RENEW_ALL, &command, left).await {
            Ok(lost) => self
                .renewed_except(&lost, locks.len())
                .ok_or_else(|| self.unexpected(&lost)),
            // The server may have rejected the whole command because of one lock, or because there
            // are too many locks.
            Err(error) if !error.is_transient() => {
                return self.run_all(&renewal, locks, begin).await;
            }
            Err(error) => Err(error),
        };
        replies.unwrap_or_else(|error| vec![Err(error); locks.len()])
    }

    /// Parses the reply of `RENEW_ALL`, which lists only the locks that weren't renewed. Returns
    /// `None` if the reply is malformed.
    fn renewed_except(&self, lost: &Value, locks: usize) -> Option<Replies> {
        let Value::Array(lost) = lost else {
            return None;
        };

        let mut replies = vec![Ok(1); locks];
        for pair in lost.chunks(2) {
            let [Value::Int(index), why] = pair else {
                return None;
            };
            *replies.get_mut(usize::try_from(*index).ok()?)? = self.number(why);
        }

        Some(replies)
    }
}
