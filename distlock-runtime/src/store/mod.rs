//! The [`Store`] trait, which separates distlock from the database that keeps its locks.
//!
//! To add a store, implement [`Store`], and give it to a lock manager. Here is one that keeps locks
//! in a map. The feature `conformance` has the tests that it must pass. If your database has
//! compare-and-swap, [`record`](crate::record) gives you every feature for less code.
//!
//! ```
//! use std::collections::HashMap;
//! use std::sync::{Arc, Mutex, MutexGuard};
//! use std::time::Instant;
//!
//! use distlock::{LockManager, conformance};
//! use distlock::store::{
//!     Acquired, Answer, Boxed, Grant, Lock, Refusal, Released, Renewed, Store, StoreError, each,
//!     one_by_one,
//! };
//!
//! #[derive(Debug)]
//! struct Holder {
//!     token: String,
//!     name: String,
//!     end: Instant,
//! }
//!
//! #[derive(Debug, Default)]
//! struct Map(Mutex<HashMap<String, Holder>>);
//!
//! impl Map {
//!     fn holders(&self) -> MutexGuard<'_, HashMap<String, Holder>> {
//!         let mut holders = self.0.lock().unwrap();
//!         holders.retain(|_, holder| holder.end > Instant::now());
//!         holders
//!     }
//! }
//!
//! impl Store for Map {
//!     fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
//!         one_by_one(self, locks, move |lock| async move {
//!             let mut holders = self.holders();
//!             let now = Instant::now();
//!             let other = holders.get(lock.key).filter(|holder| holder.token != lock.token);
//!             if let Some(other) = other {
//!                 return Ok(Acquired::Refused(Refusal::by(&other.name, other.end - now)));
//!             }
//!             let end = now + lock.ttl;
//!             let holder = Holder { token: lock.token.into(), name: lock.owner.into(), end };
//!             holders.insert(lock.key.into(), holder);
//!             Ok(Acquired::Granted(Grant::default()))
//!         })
//!     }
//!
//!     fn renew<'a>(
//!         &'a self,
//!         locks: &'a [Lock<'a>],
//!         answer: Answer<'a, Renewed>,
//!     ) -> Boxed<'a, ()> {
//!         each(locks, answer, move |lock| async move {
//!             match self.holders().get_mut(lock.key).filter(|holder| holder.token == lock.token) {
//!                 Some(holder) => holder.end = Instant::now() + lock.ttl,
//!                 None => return Ok(Renewed::Lost),
//!             }
//!             Ok(Renewed::Extended)
//!         })
//!     }
//!
//!     fn release<'a>(
//!         &'a self,
//!         locks: &'a [Lock<'a>],
//!         answer: Answer<'a, Released>,
//!     ) -> Boxed<'a, ()> {
//!         each(locks, answer, move |lock| async move {
//!             let mut holders = self.holders();
//!             let held = holders.get(lock.key).is_some_and(|holder| holder.token == lock.token);
//!             if held {
//!                 holders.remove(lock.key);
//!             }
//!             Ok(Released { held, settled: true })
//!         })
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
//! // In a test:
//! conformance::check(Arc::new(Map::default())).await;
//! // When your program starts:
//! let locks = LockManager::builder().store(Map::default()).build().await?;
//! # Ok(()) }
//! ```

mod answers;
mod error;
pub(crate) mod fence;
mod finding;
mod holder_kind;
mod lock;
mod marks;
mod owned;
mod replace;
mod simple;
mod status;
pub(crate) mod token;

use std::fmt;
use std::future::{pending, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

pub use self::answers::{Acquired, Grant, Refusal, Released, Renewed, WaitEvent};
pub(crate) use self::error::Cause;
pub use self::error::StoreError;
pub use self::finding::{Finding, Severity};
pub(crate) use self::holder_kind::HolderKind;
pub use self::lock::{Lock, LockMode, Save};
pub(crate) use self::lock::{WILL_QUEUE, result_tail};
pub(crate) use self::marks::{CLEARED_MARK, MARK_SUFFIX, MarkChange, is_listed};
pub(crate) use self::owned::OwnedLock;
pub(crate) use self::replace::{Replacement, key_is_busy, last_answer, replace_under_lock};
pub(crate) use self::simple::concurrently;
pub use self::simple::{each, one_by_one};
pub use self::status::{Holder, LockStatus, Pages, SavedResult, Waiter};
pub(crate) use self::status::{paged, pages};
use crate::FencingToken;
use crate::base::erased::boxed;

/// Keeps locks: on a server, in a folder, or in the memory of this process.
///
/// A store compares and sets atomically, and expires the locks that nobody renews. It knows keys,
/// tokens and times, and nothing of functions, callers and lock managers. A simple store implements
/// [`acquire`](Self::acquire), [`renew`](Self::renew) and [`release`](Self::release), each with a
/// helper: [`one_by_one`] and [`each`].
///
/// Locks are acquired and released on the caller's Tokio runtime. Renewals, and the releases for
/// dropped calls, run on the lock manager's own runtime. So give each runtime its own connections:
/// then a blocked runtime doesn't stall the others.
///
/// # Methods by purpose
///
/// | Purpose | Methods |
/// |---|---|
/// | Locks (required) | [`acquire`](Self::acquire), [`renew`](Self::renew), [`release`](Self::release) |
/// | Set-up and shutdown | [`connect`](Self::connect), [`disconnect`](Self::disconnect), [`migrate`](Self::migrate), [`run_in_background`](Self::run_in_background) |
/// | Shared locks, a FIFO queue and fencing tokens | [`check`](Self::check), [`wait`](Self::wait), [`fencing_token`](Self::fencing_token) |
/// | Saved results | [`result`](Self::result), [`forget`](Self::forget), [`replace_result`](Self::replace_result), [`longest_result`](Self::longest_result) |
/// | The operator's commands | [`status`](Self::status), [`list`](Self::list), [`list_results`](Self::list_results), [`list_marks`](Self::list_marks), [`revoke`](Self::revoke), [`diagnose`](Self::diagnose) |
/// | Outages and reordered requests | [`shard`](Self::shard), [`ping`](Self::ping), [`may_overtake`](Self::may_overtake) |
/// | PostgreSQL transactions | [`schema`](Self::schema) |
///
/// # Time
///
/// - Give up after [`Lock::timeout`], and return [`StoreError::unanswered`]. distlock sets no
///   timeout of its own.
/// - A lease must never end before its [`ttl`](Lock::ttl). If your store counts in seconds, round
///   up.
/// - All processes need one clock for the leases. Use the clock of your database server, not those
///   of the processes.
///
/// # Cancel safety
///
/// Any future of a store may be dropped at any time. The outcome is then unknown. After a dropped
/// [`acquire`](Self::acquire) or [`wait`](Self::wait), distlock calls [`release`](Self::release).
///
/// Don't block the thread in a future. Work in `spawn_blocking` or in a spawned task goes on after
/// the future was dropped, and may set the lock later. So `release` must wait for that work, or
/// answer [`settled: false`](Released::settled).
// Through an `Arc`, several lock managers can share a store.
#[auto_impl::auto_impl(Arc)]
// The default methods name their parameters for the documentation.
#[allow(
    unused_variables,
    reason = "the default methods document their parameters by name"
)]
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Acquires all locks, or none. It answers at once, and doesn't wait for a lock that somebody
    /// else holds.
    ///
    /// A lock that is already stored with the same token is ours: its lease starts again. All locks
    /// have the same mode, ttl and options. If they need a fencing token, they get one for all, and
    /// it is above the last one of each key.
    ///
    /// If a lock is [`idempotent`](Lock::idempotent) and its key has a saved result, the answer is
    /// [`Acquired::Done`], whoever holds the lock.
    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>>;

    /// Restarts the lease of each lock that is stored with its token. This never sets a lock.
    /// If there is a result to [`save`](Lock::save), it's saved in the same step. See also
    /// [`Save::late`].
    ///
    /// `answer` is called with each lock's index and result, as soon as that is known. A lock
    /// without an answer is renewed again.
    ///
    /// The timeout is half of what the leases have left. For a store with [shards](Self::shard) it
    /// is all of that: distlock then [pings](Self::ping) beside a late renewal, and repeats the
    /// renewal if a ping overtakes it.
    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()>;

    /// Frees each lock that is stored with its token, gives up its place in the queue, and undoes
    /// what an [`acquire`](Self::acquire) without an answer has left. If there is a result to
    /// [`save`](Lock::save), it's saved in the same step, and only if the lock is ours. If saving
    /// fails, the lock stays. The default of [`replace_result`](Self::replace_result) needs the
    /// result to replace an earlier one, and fails if it doesn't.
    ///
    /// `answer` is called with each lock's index and result, as soon as that is known. The future
    /// may be dropped after the last answer.
    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()>;

    /// Connects the running Tokio runtime. A new lock manager calls it twice: on the caller's
    /// runtime and on its own. It must end within the [connect
    /// timeout](crate::StoreConfig::connect_timeout) of a silent server, because distlock sets no
    /// limit of its own.
    ///
    /// **No work may start that can't be renewed, saved and released.** So fail here if the store
    /// would grant a lock, and then refuse one of those steps. No lock is acquired until this has
    /// succeeded on the lock manager's runtime. A step that only some calls need may be checked in
    /// their [`acquire`](Self::acquire) instead.
    fn connect(&self) -> Boxed<'_, Result<(), StoreError>> {
        boxed(ready(Ok(())))
    }

    /// Closes the connections in an orderly way, at the end of a shutdown. Another lock manager may
    /// share the store, so it must connect again if it is used afterwards. By default, this does
    /// nothing.
    fn disconnect(&self) -> Boxed<'_, ()> {
        boxed(ready(()))
    }

    /// Creates what the store needs, such as tables. It may be called again. By default, this does
    /// nothing.
    fn migrate(&self) -> Boxed<'_, Result<(), StoreError>> {
        boxed(ready(Ok(())))
    }

    /// Runs on the lock manager's runtime for as long as the lock manager exists, for the store's
    /// background work. If the store learns that a lock was lost, it calls `lost` with the token.
    /// Otherwise the next renewal notices.
    fn run_in_background(&self, lost: Lost) -> Boxed<'_, ()> {
        boxed(pending())
    }

    /// Refuses a lock that this store can't keep, before anything is sent. By default, that is
    /// every lock that several may hold, that needs a fencing token, or that is
    /// [`idempotent`](Lock::idempotent).
    ///
    /// # Errors
    ///
    /// The option that the store doesn't support, and why.
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let (option, reason) = match lock.mode {
            LockMode::Exclusive if lock.idempotent => ("idempotent", "this store saves no results"),
            LockMode::Exclusive if lock.fenced => {
                ("fencing_token", "this store has no fencing tokens")
            }
            LockMode::Exclusive => return Ok(()),
            LockMode::Read => ("mode", "this store has only exclusive locks"),
            LockMode::Permits(_) => ("permits", "this store has only exclusive locks"),
        };
        Err(Unsupported {
            option,
            reason: reason.to_owned(),
        })
    }

    /// Waits until the lock is acquired. Callers of all processes get it in FIFO order. Returns
    /// `None` if the store has no such queue: then distlock polls with [`acquire`](Self::acquire).
    ///
    /// The store retries after transient errors, and passes them to `report`. After an
    /// [unsettled](StoreError::unsettled) error the future ends, and distlock waits again with a
    /// new token. distlock polls the future at least twice a second. If the polling stops, the
    /// store skips the caller after a while.
    ///
    /// The answer is [`Acquired::Granted`]. If the lock is [`idempotent`](Lock::idempotent), it is
    /// [`Acquired::Done`] as soon as its key has a saved result. The caller has neither the lock
    /// nor a place in the queue then.
    fn wait<'a>(
        &'a self,
        lock: Lock<'a>,
        report: OnWaitEvent<'a>,
    ) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        None
    }

    /// Issues a new fencing token for an exclusive lock that is held, in one step with the check of
    /// its token. Returns `None` if the lock isn't held. It never acquires a lock.
    ///
    /// Only a nested call needs this, if the calling function has no fencing token for its keys. By
    /// default, such a call fails.
    fn fencing_token<'a>(
        &'a self,
        lock: Lock<'a>,
    ) -> Boxed<'a, Result<Option<FencingToken>, StoreError>> {
        let text = "this store issues no fencing token for a lock that is held; ask for one in the \
                    calling function";
        boxed(ready(Err(
            StoreError::permanent(text).because(Cause::NotImplemented)
        )))
    }

    /// Returns the saved result of a key, if there is one.
    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        boxed(ready(Err(no_results())))
    }

    /// Removes the saved result of a key, and says whether there was one.
    fn forget<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> {
        boxed(ready(Err(no_results())))
    }

    /// Replaces the saved result of a key with `new` if it is `old`, in one atomic step: a
    /// compare-and-swap. Returns the result that the key had, so it was replaced if that is `old`.
    /// `None` stands for no result. distlock keeps small values of its own in this way, such as the
    /// marks of calls with `at_most_once`.
    ///
    /// The new result is kept for `keep`. A `keep` of zero deletes the result. A store that can't
    /// compare and delete in one step keeps `new` for a moment instead.
    ///
    /// While somebody holds the key's exclusive lock, this must change nothing, and return a
    /// [transient](StoreError::transient) error or a result that isn't `old`.
    ///
    /// By default, this acquires `lock`, reads the result, and saves the new one with the release.
    /// That takes four requests. distlock releases `lock` if the future is dropped, and after an
    /// [unsettled](StoreError::unsettled) error.
    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        boxed(replace_under_lock(
            self,
            lock,
            Replacement { old, new, keep },
        ))
    }

    /// Returns the maximum size of a result, in bytes of JSON. The saved record has some hundred
    /// bytes more, and the call's keys. Default and maximum: 1 MiB.
    fn longest_result(&self) -> usize {
        MAX_RESULT_BYTES
    }

    /// Tells who holds the lock on a key and who waits for it, and whether it has a saved result.
    /// It changes nothing. By default, this fails.
    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
        boxed(ready(Err(lacks("status"))))
    }

    /// Lists the locks that are held and whose keys begin with `prefix`, each once and in any
    /// order. No request keeps the server busy for long, and each takes at most `timeout`. By
    /// default, this fails.
    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        paged((), |()| ready(Err(lacks("list"))))
    }

    /// Lists the keys that begin with `prefix`, end with `suffix` and have a saved result, in pages
    /// as [`list`](Self::list) does. The suffix is `%distlock.` and a word. Only the lists of jobs
    /// and of keys in doubt need this. By default, this fails.
    fn list_results<'a>(
        &'a self,
        prefix: &'a str,
        suffix: &'a str,
        timeout: Duration,
    ) -> Pages<'a, String> {
        pages((), |()| ready(Err(lacks("list_results"))))
    }

    /// Lists the keys under which calls with `at_most_once` have saved their marks. By default,
    /// this calls [`list_results`](Self::list_results) with the suffix `%distlock.mark`.
    fn list_marks<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a, String> {
        self.list_results(prefix, MARK_SUFFIX, timeout)
    }

    /// Marks the holders of a key as revoked, and returns them. It frees nothing, and shortens no
    /// lease. By default, this fails.
    ///
    /// From then on, [`renew`](Self::renew) answers these holders with [`StoreError::revoked`].
    /// They can still release their locks and save their results, since nobody else has had the
    /// lock.
    fn revoke<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Vec<Holder>, StoreError>> {
        boxed(ready(Err(lacks("revoke"))))
    }

    /// Checks the settings of the servers. Each request takes at most `timeout`. By default, there
    /// are no findings.
    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        boxed(ready(Vec::new()))
    }

    /// Names the part of the store that has a key, without a request. This turns on distlock's
    /// outage handling for the store: a circuit breaker and a limit on requests in flight, for each
    /// shard. By default, a store has neither.
    ///
    /// Such a store implements [`ping`](Self::ping). Its [`wait`](Self::wait) reports each request
    /// and each answer, and has its own timer: between two requests, distlock may poll it rarely,
    /// and during an outage not at all.
    ///
    /// A wrapper returns the inner store's shard unchanged. The shard also tells whether a failover
    /// can lose a result, and keep the deletion of its mark.
    fn shard(&self, key: &str) -> Option<Shard> {
        None
    }

    /// Checks with a cheap request that the server of the lock's key answers and takes writes. It
    /// changes nothing. By default, this [connects](Self::connect).
    fn ping<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<(), StoreError>> {
        self.connect()
    }

    /// Returns whether a request may overtake one that this process has sent before. Then a call
    /// waits until an earlier call has released the lock in the background, and doesn't ask in
    /// vain. By default, no request does.
    fn may_overtake(&self) -> bool {
        false
    }

    /// Returns the schema of the functions that a transaction can call, if the store is a
    /// PostgreSQL.
    fn schema(&self) -> Option<Arc<str>> {
        None
    }

    /// Returns whether a request for a lock may also carry a change of its mark. Only built-in
    /// stores may say so. Behind a wrapper that changes or routes keys, the mark would end up where
    /// no later call looks for it.
    #[doc(hidden)]
    fn carries_marks(&self) -> bool {
        false
    }

    /// Returns whether [`wait`](Self::wait) offers standbys no queue, so that they poll once a second.
    #[doc(hidden)]
    fn has_polling_standbys(&self) -> bool {
        false
    }

    /// Returns whether a fault that loses a confirmed write to `key` also loses each later write to
    /// `other`. That holds if both go through the same replication stream.
    #[doc(hidden)]
    fn keeps_write_order(&self, key: &str, other: &str) -> bool {
        // A store without shards has one stream.
        let stream = |key| self.shard(key).map_or(Some(0), |shard| shard.stream);
        stream(key).is_some() && stream(key) == stream(other)
    }

    /// Returns whether other programs take the same locks by their own keys.
    #[doc(hidden)]
    fn has_bare_keys(&self) -> bool {
        self.shard("").is_some_and(|shard| shard.has_bare_keys)
    }

    /// Warns, once for each store, if its locks exclude no other process.
    #[doc(hidden)]
    fn warn_if_in_memory(&self) {}

    /// Returns the store itself, if it is the one of `test_util`.
    #[doc(hidden)]
    fn as_test_store(&self) -> Option<&dyn std::any::Any> {
        None
    }
}

/// The maximum size of a saved result on any store.
pub(crate) const MAX_RESULT_BYTES: usize = 1 << 20;

/// The size in bytes above which a result is read and saved under a limit on the bytes in flight.
/// The Lua scripts have this number, too.
pub(crate) const SHORT_RESULT: usize = 8 << 10;

fn no_results() -> StoreError {
    StoreError::permanent("this store saves no results")
}

/// Returns the error of an optional method that the store doesn't implement.
fn lacks(method: &str) -> StoreError {
    StoreError::permanent(format!("this store doesn't implement `Store::{method}`"))
        .because(Cause::NotImplemented)
}

/// The future that a store returns. It is boxed, so that a URL can choose the store.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The future of a request that may fail. The trait spells it out, because users can't name this
/// type.
pub(crate) type Reply<'a, T> = Boxed<'a, Result<T, StoreError>>;

/// A callback for the answer for one of several locks: its index and its result.
pub type Answer<'a, T> = &'a (dyn Fn(usize, Result<T, StoreError>) + Send + Sync);

/// A callback for the token of a lock that was lost. A store may keep this for as long as
/// [`Store::run_in_background`] runs, and call it on any thread.
pub type Lost = Arc<dyn Fn(&str) + Send + Sync>;

/// A callback for the events of [`Store::wait`].
pub type OnWaitEvent<'a> = &'a (dyn Fn(WaitEvent<'_>) + Send + Sync);

/// A part of a store that fails as a whole: a node of a Redis Cluster, or all of a PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shard {
    /// Any number that no other shard of the store has.
    pub id: u64,
    /// The number of concurrent acquisitions that saturates the shard. Further ones queue in the
    /// process.
    pub max_in_flight: usize,
    /// The replication stream of the key's writes, or `None` if a proxy hides it. It is part of the
    /// shard, because wrappers forward [`Store::shard`] and no hidden method.
    pub(crate) stream: Option<u64>,
    /// Whether other programs take the same locks by their own keys. It is here for the same reason.
    pub(crate) has_bare_keys: bool,
}

impl Shard {
    /// Describes a shard.
    pub const fn new(id: u64, max_in_flight: usize) -> Shard {
        Shard {
            id,
            max_in_flight,
            stream: Some(id),
            has_bare_keys: false,
        }
    }
}

/// An option of a lock that a store doesn't support.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    /// The name of the option, as in the attribute. With `"key"`, the call fails with
    /// [`LockError::InvalidKey`](crate::LockError::InvalidKey).
    pub option: &'static str,
    /// The reason, and what to do instead.
    pub reason: String,
}
