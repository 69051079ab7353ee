//! Helps to test applications, with the Cargo feature `test-util`. [`TestStore`] has locks that
//! fail on demand, and [`assert_locked!`](crate::assert_locked) checks that code runs under a lock.
//!
//! # Examples
//!
//! This service loses its lock while it works:
//!
//! ```
//! use distlock::test_util::TestStore;
//! use distlock::{LockError, LockManager, assert_locked, distributed_lock};
//!
//! #[distributed_lock(key = "order:<id>")]
//! async fn pay(id: u64, store: &TestStore) -> Result<(), LockError> {
//!     charge(id);
//!     store.lose(&format!("order:{id}"));
//!     tokio::task::yield_now().await;
//!     unreachable!("the function is stopped here")
//! }
//!
//! /// Call this only under the order's lock.
//! fn charge(id: u64) {
//!     assert_locked!("order:{id}");
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
//! let store = TestStore::new();
//! let locks = LockManager::builder().store(store.clone()).build().await?;
//! locks.scope(async {
//!     let error = pay(42, &store).await.unwrap_err();
//!     assert!(error.is_lost());
//!
//!     store.refuse(1);
//!     let error = pay(42, &store).await.unwrap_err();
//!     assert!(error.is_busy());
//! }).await;
//! # Ok(()) }
//! ```

#[cfg(feature = "idempotent")]
mod each_await;
#[cfg(feature = "idempotent")]
mod crash;
#[cfg(feature = "idempotent")]
mod crash_points;
#[cfg(feature = "idempotent")]
mod fire;
pub(crate) mod store;

use std::time::{SystemTime, UNIX_EPOCH};

#[cfg(feature = "idempotent")]
pub use self::each_await::crash_at_each_await;
pub use self::store::TestStore;
use crate::base::clock;
#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::test_util::TestBackend;
use crate::{LockManager, call};

/// Makes distlock follow the clock of this Tokio runtime, whose wall clock now shows `start`. With
/// `#[tokio::test(start_paused = true)]`, leases, `wait`, `settle`, saved results and schedules
/// then take no real time.
///
/// Call it first in the test. It applies to the lock managers and stores that the test creates
/// afterwards, and is meant for those in memory. Their watchdogs run on this runtime, so a
/// `blocking` function can neither wait nor renew its lease.
///
/// # Panics
///
/// Outside of a Tokio runtime.
pub fn follow_tokio_clock(start: SystemTime) {
    clock::paused::follow(start.duration_since(UNIX_EPOCH).unwrap_or_default());
}

/// Returns the keys of all locks under which the calling code runs: those of annotated functions,
/// and of [`run`](crate::LockRequest::run). A lost lock doesn't count. Nor does the lock of a
/// guard, because a guard can be held anywhere.
pub fn held_keys() -> Vec<String> {
    call::held().into_iter().map(|(key, _)| key).collect()
}

/// Returns the keys of [`held_keys`], but leaves out locks that others may hold at the same time:
/// read locks, and those with permits.
pub fn exclusively_held_keys() -> Vec<String> {
    call::held()
        .into_iter()
        .filter(|(_, mode)| !mode.is_shared())
        .map(|(key, _)| key)
        .collect()
}

/// Asserts that the annotated functions that `locks` has run so far take their locks in an order
/// that can't deadlock. No deadlock has to happen for that: it is enough that each path has run
/// once.
///
/// The check compares key templates without their placeholders. A key without literal text, such as
/// an expression, counts as a template of its own. Only calls with `wait` count, including readers,
/// which queue behind writers. It doesn't see guards, `run`, spawned tasks or other lock managers.
///
/// # Panics
///
/// With the warnings about the lock order, if there are any.
#[track_caller]
pub fn assert_lock_order(locks: &LockManager) {
    let warnings = locks.engine.order.warnings();
    assert!(warnings.is_empty(), "{}", warnings.join("\n"));
}

/// Asserts that the calling code runs under a lock, with the Cargo feature `test-util`. You can
/// give a key, as for `format!`. Then it must be the lock on that key. After `exclusive:`, a lock
/// that others may hold at the same time isn't enough.
///
/// # Panics
///
/// If the code doesn't run under such a lock. The text has the [keys](crate::test_util::held_keys)
/// of the locks under which it runs.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, assert_locked};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// # let locks = LockManager::in_memory();
/// let id = 42;
/// locks.lock("order:42").run(async {
///     assert_locked!();
///     assert_locked!("order:{id}");
///     assert_locked!(exclusive: "order:{id}");
///     Ok::<_, LockError>(())
/// }).await
/// # }
/// ```
#[macro_export]
macro_rules! assert_locked {
    () => {{
        let held = $crate::test_util::held_keys();
        assert!(!held.is_empty(), "this code must run under a lock, and runs under none");
    }};
    (exclusive: $($key:tt)+) => {{
let key = ::std::format!($($key)+);
let held = $crate::test_util::exclusively_held_keys();
        assert!(
            held.contains(&key),
            "this code must run under the lock on `{key}` alone, and has exclusively {held:?}"
        );
    }};
    ($($key:tt)+) => {{
let key = ::std::format!($($key)+);
let held = $crate::test_util::held_keys();
        assert!(
            held.contains(&key),
            "this code must run under the lock on `{key}`, and runs under {held:?}"
        );
    }};
}
