//! Fencing tokens, which let a database reject the writes of a former lock holder.

use std::fmt;

/// Lets your database refuse a write that comes too late. Each new lock on a key brings a higher
/// token.
///
/// Why you need it: a process may be paused (SIGSTOP, VM suspend) until its lock has expired, and
/// then resume. By then, another process may hold the lock and may have written newer data. So save
/// the token with each write, and refuse lower ones ([details][article]). In SQL, with a column
/// `fence` that starts at 0:
///
/// ```sql
/// UPDATE orders SET status = 'paid', fence = $token WHERE id = $id AND fence <= $token
/// ```
///
/// If no row was updated although the row exists, a later holder has already written. Stop, and
/// don't retry. Write `<=` and not `<`, so that one holder can write several times.
///
/// Ask for a token with `fencing_token = token` in the attribute, or with
/// [`LockRequest::fencing_token`](crate::LockRequest::fencing_token).
/// [`Lease::fencing_token`](crate::Lease::fencing_token) returns it.
///
/// # Guarantees
///
/// The tokens of one key always rise. This holds after a release, an expiry or `FLUSHALL`. It also
/// holds after a restart without saved data, and after a failover that lost the last writes.
///
/// The reason is that a token is at least the time of the store, in microseconds. So a server that
/// takes over must have the right time: its clock may be behind by no more than the failover took.
///
/// Tokens of different keys can't be compared. A token is at most 2⁵³, so it fits into an `i64` and
/// into a JSON number.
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
    /// The number 0, which is lower than every token that a lock brings.
    pub const MIN: FencingToken = FencingToken(0);
    /// The highest possible token: 2⁵³.
    pub const MAX: FencingToken = FencingToken(1 << 53);
    /// The minimum distance between two tokens that a store issues for one key. Callers of one
    /// process use the numbers in between when they pass a lock on.
    pub const STEP: u64 = 16;

    /// Sets a value in Redis, unless a later holder has already set it. This is a Lua script for
    /// `EVAL`, for any Redis client.
    ///
    /// | Argument | Meaning |
    /// |---|---|
    /// | `KEYS[1]` | the key of the value |
    /// | `KEYS[2]` | a key for the last token; in a cluster, with the same `{..}` as the first key |
    /// | `ARGV[1]` | the value |
    /// | `ARGV[2]` | the fencing token |
    ///
    /// The script returns 1 if it has set the value. It returns 0 if a later holder was first. Then
    /// stop, and don't retry. One holder may set the value several times. The example
    /// `fenced_writes` in the repository shows the call with the crate `redis`.
    pub const REDIS_SET: &str = include_str!("fence/set.lua");

    /// Makes a token from a number, for example from one that your database has saved. Returns
    /// `None` if the number is above [`MAX`](Self::MAX).
    pub const fn new(number: u64) -> Option<FencingToken> {
        if number <= FencingToken::MAX.0 {
            Some(FencingToken(number))
        } else {
            None
        }
    }

    /// Returns the token for the next caller of this process that takes over the lock.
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
        // A token is at most 2⁵³, so the cast keeps its value.
        token.0.cast_signed()
    }
}

#[cfg(test)]
mod tests {
    use super::FencingToken;

    #[test]
    fn every_token_is_the_same_number_signed_and_unsigned() {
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
