use std::mem::discriminant;
use std::time::Duration;

/// One lock, as a store sees it. A simple store needs only `key`, `token`, `owner`, `ttl` and
/// `timeout`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
// The flags are independent, and most stores read none of them.
#[allow(clippy::struct_excessive_bools)]
pub struct Lock<'a> {
    /// What is locked, in 1 to 1,024 bytes.
    pub key: &'a str,
    /// Who may hold the lock at the same time.
    pub mode: LockMode,
    /// A UUID in 36 characters, for this acquisition alone. distlock doesn't acquire again what it
    /// has released.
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
    /// How soon the caller tries again if it is refused. Nothing after the last attempt. If several
    /// others hold the lock, a store refuses newcomers of their mode until then. Otherwise the lock
    /// might never be free. Zero if the caller then waits in the store's queue. So it needn't hear
    /// who holds the lock, and the store needn't take its time to connect.
    pub next_try: Option<Duration>,
    /// Whether the call wants the saved result of this key, if there is one, and not the lock.
    pub idempotent: bool,
    /// The result to save when the lock is released or renewed.
    pub save: Option<Save<'a>>,
    /// When the caller asked for the lock, in milliseconds since 1970, or 0. It stays the same
    /// while a request may have set the lock.
    pub(crate) asked_at: u64,
    /// Whether this ping or read serves a renewal or a release.
    #[cfg_attr(
        not(any(feature = "zookeeper", feature = "kubernetes")),
        allow(dead_code)
    )]
    pub(crate) is_of_holder: bool,
    /// Whether [`Store::wait`](super::Store::wait) may do without a queue, and grant the lock in
    /// any order.
    #[cfg_attr(not(feature = "kubernetes"), allow(dead_code))]
    pub(crate) allows_any_order: bool,
    /// Whether this process has just released the lock. Without a queue, it would always be the
    /// first to ask again.
    #[cfg_attr(not(feature = "kubernetes"), allow(dead_code))]
    pub(crate) was_ours: bool,
}

/// The [`Lock::next_try`] of a caller that waits in the store's queue if it is refused.
pub(crate) const WILL_QUEUE: Option<Duration> = Some(Duration::ZERO);

/// The result of a call, to be saved under the key of its lock.
#[derive(Clone, Copy, Debug)]
pub struct Save<'a> {
    /// The result, as a text of up to about a megabyte.
    pub result: &'a str,
    /// For how long to keep it: 1 s to 365 days.
    pub keep: Duration,
    /// Whether the work was done in time, but the store couldn't be asked then. Such a result is
    /// saved also if the lock has ended, unless somebody has the lock, or the key has a result.
    /// Only a renewal asks for this.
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
            is_of_holder: false,
            allows_any_order: false,
            was_ours: false,
        }
    }
}

/// Who may hold a lock at the same time. Locks of different modes exclude each other.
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
    /// Whether several may hold the lock.
    pub fn is_shared(self) -> bool {
        self != LockMode::Exclusive
    }

    /// Whether two modes may hold a lock together, if it has room.
    pub(crate) fn is_like(self, other: LockMode) -> bool {
        discriminant(&self) == discriminant(&other)
    }

    pub(crate) fn most_holders(self) -> usize {
        match self {
            LockMode::Exclusive => 1,
            LockMode::Read => usize::MAX,
            LockMode::Permits(permits) => usize::try_from(permits).unwrap_or(usize::MAX),
        }
    }
}
