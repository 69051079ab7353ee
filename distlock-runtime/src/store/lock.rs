//! `Lock`, the description of a lock in a request to a store.

use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use super::MarkChange;

/// One lock, as a store sees it. A simple store needs only `key`, `token`, `owner`, `ttl` and
/// `timeout`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
// The flags are independent, and most stores read none of them.
#[allow(clippy::struct_excessive_bools)]
pub struct Lock<'a> {
    /// The key of the lock: 1 to 1,024 bytes.
    pub key: &'a str,
    /// The mode, which says who may hold the lock at the same time.
    pub mode: LockMode,
    /// A UUID in 36 characters, for this acquisition alone. distlock never acquires a lock with a
    /// token that it has released.
    pub token: &'a str,
    /// The name of the holder, for people: 1 to 256 bytes without control characters, so without
    /// line breaks.
    pub owner: &'a str,
    /// How long the lease lasts without a renewal.
    pub ttl: Duration,
    /// How long the store may wait for an answer. To acquire a lock, a store may also connect
    /// first, which takes its own time.
    pub timeout: Duration,
    /// Whether the lock needs a fencing token.
    pub fenced: bool,
    /// Whether [`Store::wait`](super::Store::wait) acquires this lock, or has acquired it.
    pub waits: bool,
    /// Whether this call has asked for the lock before. The answer may have been lost.
    pub asked_before: bool,
    /// The time until the caller retries if it is refused, or `None` for its last attempt. If
    /// several others hold the lock, a store refuses newcomers of their mode until then. Otherwise
    /// the caller might starve.
    ///
    /// Zero means that a refused caller joins the store's queue. Then the store needn't name the
    /// holder, and needn't wait for a connection.
    pub next_try: Option<Duration>,
    /// Whether the call wants the saved result of this key, if there is one, and not the lock.
    pub idempotent: bool,
    /// The result to save when the lock is released or renewed.
    pub save: Option<Save<'a>>,
    /// When the caller asked for the lock, in milliseconds since 1970, or 0. It stays the same
    /// while a request may have set the lock.
    pub(crate) asked_at: u64,
    /// The change of a mark that the store may make with this acquisition or release.
    pub(crate) mark: Option<&'a Arc<MarkChange>>,
    /// The [tail](result_tail) of the result that [`Store::forget`](super::Store::forget) means. A
    /// built-in store deletes no other result. `None` means any. For a replacement, see
    /// [`tail_of`](Self::tail_of).
    pub(crate) result_tail: Option<&'a str>,
    /// Whether the lock is held only to replace its key's result.
    #[cfg_attr(
        not(any(feature = "postgres", feature = "test-util")),
        allow(dead_code)
    )]
    pub(crate) replaces_result: bool,
    /// Whether this ping, read or replacement is made for a renewal, a release or a deletion. Like
    /// those, it doesn't wait for replicas.
    pub(crate) is_of_holder: bool,
    /// Whether [`Store::wait`](super::Store::wait) may do without a queue, and grant the lock in
    /// any order.
    #[cfg_attr(not(feature = "kubernetes"), allow(dead_code))]
    pub(crate) allows_any_order: bool,
    /// Whether this process has just released the lock. A store without a queue then lets other
    /// processes go first. Otherwise this process would always be the first to ask again.
    #[cfg_attr(not(feature = "kubernetes"), allow(dead_code))]
    pub(crate) was_ours: bool,
    /// Whether the caller is a standby. If a place in the queue needs frequent heartbeats,
    /// [`Store::wait`](super::Store::wait) returns `None`, so that the standby polls.
    pub(crate) is_standby: bool,
    /// Whether the lock is probably still held, and no request can have set it with this token. A store
    /// may then refuse it after a cheap read that neither names the holder nor looks for a result.
    pub(crate) expects_refusal: bool,
}

/// The [`Lock::next_try`] of a caller that waits in the store's queue if it is refused.
pub(crate) const WILL_QUEUE: Option<Duration> = Some(Duration::ZERO);

/// The length of a result's tail. The Lua script and the SQL statement have this number, too.
const TAIL_BYTES: usize = 40;

/// Returns the end of a result, by which a deletion names it. Each record but the plain tombstone
/// ends with a random token, so the tail tells it from all others, however long it is. Returns
/// `None` if the tail would begin inside a character.
pub(crate) fn result_tail(result: &str) -> Option<&str> {
    result.get(result.len().saturating_sub(TAIL_BYTES)..)
}

/// The result of a call, to be saved under the key of its lock.
#[derive(Clone, Copy, Debug)]
pub struct Save<'a> {
    /// The result, as a text of up to about a megabyte.
    pub result: &'a str,
    /// The time for which the result is kept: 1 s to 365 days.
    pub keep: Duration,
    /// Whether the work ended within the lease, but the store couldn't be reached then. Such a
    /// result is saved also if the lock has ended, unless somebody has the lock, or the key has a
    /// result. Only a renewal asks for this.
    pub late: bool,
}

impl<'a> Lock<'a> {
    /// Describes an exclusive lock, for tests of a store. The other fields can be set afterwards.
    pub const fn new(key: &'a str, token: &'a str, ttl: Duration) -> Lock<'a> {
        Lock {
            key,
            mode: LockMode::Exclusive,
            token,
            owner: "test",
            ttl,
            timeout: Duration::from_secs(5),
            fenced: false,
            waits: false,
            asked_before: false,
            next_try: None,
            idempotent: false,
            save: None,
            asked_at: 0,
            mark: None,
            result_tail: None,
            replaces_result: false,
            is_of_holder: false,
            allows_any_order: false,
            was_ours: false,
            is_standby: false,
            expects_refusal: false,
        }
    }

    /// Returns whether [`Store::forget`](super::Store::forget) may delete `result`.
    pub(crate) fn may_forget(&self, result: &str) -> bool {
        self.result_tail.is_none() || self.result_tail == result_tail(result)
    }

    /// Returns the tail of `old`, the result that a replacement expects, if a store may compare only
    /// that. A wrapper may have changed the result, and then its tail proves nothing.
    pub(crate) fn tail_of(&self, old: Option<&str>) -> Option<&'a str> {
        self.result_tail
            .filter(|tail| old.and_then(result_tail) == Some(tail))
    }

    /// Returns the part of the pause before the next try that a reservation covers: at most a
    /// second. It is zero if the caller gives up or will queue.
    pub(crate) fn reserved_pause(&self) -> Duration {
        self.next_try
            .unwrap_or_default()
            .min(Duration::from_secs(1))
    }
}

/// Describes a lock as a store sees it: exclusive, shared by readers, or one of several permits.
///
/// Locks of different modes exclude each other. To ask for a lock, use [`Mode`](crate::Mode).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LockMode {
    /// One holder, also for writing.
    #[default]
    Exclusive,
    /// Any number of readers.
    Read,
    /// This many holders, from 1 to 10,000. While holders ask for different numbers, the smallest
    /// one counts.
    Permits(u32),
}

impl LockMode {
    /// Returns whether several callers may hold the lock.
    pub fn is_shared(self) -> bool {
        self != LockMode::Exclusive
    }

    /// Returns whether both modes are the same, apart from the number of permits.
    pub(crate) fn is_like(self, other: LockMode) -> bool {
        discriminant(&self) == discriminant(&other)
    }

    /// Returns the maximum number of holders.
    pub(crate) fn max_holders(self) -> usize {
        match self {
            LockMode::Exclusive => 1,
            LockMode::Read => usize::MAX,
            LockMode::Permits(permits) => usize::try_from(permits).unwrap_or(usize::MAX),
        }
    }
}
