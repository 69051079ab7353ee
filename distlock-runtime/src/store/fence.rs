//! Fencing tokens, which let a database reject the writes of a former lock holder.

use std::fmt;

/// A number that lets your database reject writes from a previous lock holder.
///
/// Each acquisition of a key's lock returns a higher token than the one before.
///
/// A process can be paused, for example by SIGSTOP or a VM suspend, until after its lock has
/// expired. By the time it resumes, another process may have acquired the lock and written newer
/// data. To protect that data, store the token **before or while you read**, and check it again
/// with each write. [This article][article] explains why a lock isn't enough. In SQL, you can use a
/// `fence` column that starts at 0:
///
/// ```sql
/// -- Store the token while reading, so that no earlier holder can change the balance afterwards.
/// UPDATE wallets SET fence = $token WHERE id = $id AND fence <= $token RETURNING balance;
/// UPDATE wallets SET balance = $balance WHERE id = $id AND fence = $token;
/// ```
///
/// If the row exists but either statement doesn't match it, a later holder has taken over. In that
/// case, stop and don't retry. `docs/concepts/fencing-tokens.md` has the complete code, and shows
/// how to protect several rows.
///
/// To request a token, add `fencing_token = token` to the attribute, or call
/// [`LockRequest::fencing_token`](crate::LockRequest::fencing_token). You can then read the token
/// with [`Lease::fencing_token`](crate::Lease::fencing_token).
///
/// # Guarantees
///
/// The tokens for a key keep increasing after a release or an expiry, as long as the store keeps
/// its data and its clock isn't set back by more than an hour.
///
/// Tokens are based on a clock, so they normally keep increasing after the store loses data too.
/// However, they can then decrease if a clock is wrong, or if the store is ZooKeeper. See
/// `docs/concepts/fencing-tokens.md#when-tokens-can-decrease` for the cases and the remedy.
///
/// Tokens for different keys can't be compared. A token is at most 2⁵³, so it fits in an `i64` and
/// in a JSON number.
///
/// [article]: https://martin.kleppmann.com/2016/02/08/how-to-do-distributed-locking.html
///
/// # Examples
///
/// ```
/// use distlock::LockManager;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
/// let locks = LockManager::in_memory();
/// let first = locks.lock("order:42").fencing_token(true).acquire().await?;
/// let token = first.lease().fencing_token();
/// first.release().await?;
/// let second = locks.lock("order:42").fencing_token(true).acquire().await?;
/// assert!(second.lease().fencing_token() > token);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(u64);

impl FencingToken {
    /// The token 0, which is lower than any token issued for a lock.
    pub const MIN: FencingToken = FencingToken(0);
    /// The highest possible token: 2⁵³.
    pub const MAX: FencingToken = FencingToken(1 << 53);
    /// The minimum difference between two tokens that a store issues for the same key.
    ///
    /// The numbers in between are used when callers within one process hand the lock over to each
    /// other.
    pub const STEP: u64 = 16;

    /// A Lua script that sets a value in Redis, unless a later holder has stored its token.
    ///
    /// You can run the script with `EVAL` from any Redis client.
    ///
    /// | Argument | Meaning |
    /// |---|---|
    /// | `KEYS[1]` | the key of the value |
    /// | `KEYS[2]` | the key that stores the last token. In a cluster, it must have the same `{..}` hash tag as the first key |
    /// | `ARGV[1]` | the value |
    /// | `ARGV[2]` | the fencing token |
    ///
    /// The script returns 1 if it set the value, and 0 if a later holder has taken over. If it
    /// returns 0, stop and don't retry. The same holder can set the value more than once.
    ///
    /// **Before you read the value, store your token** by running the script with the token's key
    /// as both keys, and the token as both arguments. Otherwise, an earlier holder could still
    /// write after your read, and your write would undo that change.
    ///
    /// The `fenced_writes` example in the repository shows how to call the script with the `redis`
    /// crate.
    pub const REDIS_SET: &str = include_str!("fence/set.lua");

    /// Creates a token from a number, such as one that you stored in your database.
    ///
    /// Returns `None` if the number is greater than [`MAX`](Self::MAX).
    pub const fn new(number: u64) -> Option<FencingToken> {
        if number <= FencingToken::MAX.0 {
            Some(FencingToken(number))
        } else {
            None
        }
    }

    /// Returns the token to use when the lock is handed over to the next caller in this process.
    pub(crate) fn next(self) -> Option<FencingToken> {
        FencingToken::new(self.0 + 1)
    }

    /// Returns the token as a number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> u64 {
        token.0
    }
}

impl From<FencingToken> for i64 {
    fn from(token: FencingToken) -> i64 {
        // A token is at most 2⁵³, so the cast can't overflow.
        token.0.cast_signed()
    }
}

#[cfg(test)]
mod tests {
    use super::FencingToken;

    #[test]
    fn a_token_has_the_same_value_as_i64_and_u64() {
        for number in [0, 1, 1_700_000_000_000_000, FencingToken::MAX.get()] {
            let token = FencingToken::new(number).unwrap();
            assert_eq!(
                (u64::from(token), u64::try_from(i64::from(token)).unwrap()),
                (number, number)
            );
        }
        assert_eq!(FencingToken::new(FencingToken::MAX.get() + 1), None);
    }
}
