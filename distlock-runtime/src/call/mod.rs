//! Runs one call of a locked function: acquires the locks, runs the body and releases the locks.
//!
//! # Steps
//!
//! 1. [`Engine::request`] resolves and validates the options, without contacting the store.
//! 2. `acquire` acquires the locks. A call with `wait` joins a queue, and any other call retries
//!    with backoff. `nested` reenters the locks that the task already holds. An idempotent call may
//!    receive a saved result instead of the locks, in which case it skips steps 3 and 4. Without
//!    `at_most_once`, it fails here if its key is in doubt.
//! 3. `run` polls the body, checking the lease before each poll. Meanwhile, the watchdog renews the
//!    lease.
//! 4. `release` releases the locks and saves the result, or hands the lock over to the next local
//!    caller.
//! 5. `outcome` converts an error or a saved result into the function's return value.
//!
//! # Invariants
//!
//! - A call can be dropped at any `.await`. Anything that it may have written to the store
//!   therefore has an owner whose `Drop` passes the cleanup to the watchdog. See `lease/owner.rs`.
//! - The body starts only while the lease is held, and is dropped before the lock is released.
//! - A function with several attributes is one call, with one start and one result (`run/stack.rs`).
//! - A call with several keys waits for them in sorted order, so such calls can't deadlock with
//!   each other. Nested calls that acquire additional locks can deadlock, and `nested/order.rs`
//!   warns about that.
//! - Only `run.rs` and the result conversions are compiled for each locked function. All other code
//!   sees the body as a trait object.

mod engine;
mod acquire;
mod nested;
mod run;
mod release;
mod outcome;
#[cfg(feature = "idempotent")]
mod saved;
#[cfg(feature = "idempotent")]
pub(crate) mod at_most_once;
#[cfg(not(feature = "idempotent"))]
#[path = "at_most_once/stub.rs"]
mod at_most_once;
#[cfg(feature = "idempotent")]
mod values;

pub(crate) use self::acquire::{acquire_guard, transfer};
pub(crate) use self::engine::Engine;
#[cfg(feature = "idempotent")]
pub(crate) use self::engine::RETRY_PAUSE;
#[cfg(feature = "test-util")]
pub(crate) use self::nested::frames::held;
#[cfg(test)]
pub(crate) use self::nested::frames::innermost;
pub(crate) use self::nested::frames::{HeldLocks, leases};
#[cfg(feature = "idempotent")]
pub use self::outcome::replay::track_replay;
pub use self::outcome::{
    BodyOrElse, Failure, Fallback, OrElse, Outcome, Saving, SharedOrElse, by_outcome, or_else,
};
pub use self::release::guard::LockGuard;
pub use self::run::blocking::BlockingGuard;
pub(crate) use self::run::blocking::run_blocking;
pub(crate) use self::run::lifecycle::{Lifecycle, Prepared, lifecycle, of_prepared};
pub(crate) use self::run::stack::Level;
pub use self::run::started::Started;
pub(crate) use self::run::started::Tracked;
pub(crate) use self::run::{finishers, protection, run};
#[cfg(all(feature = "postgres", feature = "idempotent"))]
pub(crate) use self::saved::write as saved_text;
#[cfg(feature = "idempotent")]
pub use self::saved::{Argument, Fallible, Savable, hex, saving};
#[cfg(feature = "idempotent")]
pub(crate) use self::saved::{member, source_path};
#[cfg(feature = "idempotent")]
pub(crate) use self::values::{Purpose, Retry, Swap};
