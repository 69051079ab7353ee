//! One call of a locked function: acquire the locks, run the body, release the locks.
//!
//! # Steps
//!
//! 1. [`Engine::request`] resolves and checks the options. Nothing is sent yet.
//! 2. `acquire` gets the locks. Without `wait`, it retries with backoff. With `wait`, it queues.
//!    `nested` reenters the keys that the task already holds. An idempotent call may get a saved
//!    result instead, and skips steps 3 and 4.
//! 3. `run` polls the body, and checks the lease before each poll. The watchdog renews the lease
//!    meanwhile.
//! 4. `release` frees the locks and saves the result, or hands the lock over to the next local
//!    caller.
//! 5. `outcome` turns an error or a saved result into the function's return value.
//!
//! # Invariants
//!
//! - A call can be dropped at any `.await`. So whatever it may have in the store has an owner whose
//!   `Drop` passes it to the watchdog: `Claim` or `StoreWait` before the grant, and [`LockGuard`]
//!   after it.
//! - The body starts only under a lease that is held, and is dropped before its lock is released.
//! - Several keys are awaited in sorted order. So calls with several keys don't deadlock each
//!   other. Nested calls that add keys can, and `nested/order.rs` warns of that.
//! - Only `run.rs` and the conversions of the result are compiled for each locked function. The
//!   rest sees the body as a trait object.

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

pub(crate) use self::acquire::acquire_guard;
pub(crate) use self::engine::Engine;
pub(crate) use self::nested::frames::HeldLocks;
#[cfg(feature = "test-util")]
pub(crate) use self::nested::frames::held;
#[cfg(test)]
pub(crate) use self::nested::frames::innermost;
#[cfg(feature = "idempotent")]
pub use self::outcome::replay::track_replay;
pub use self::outcome::{
    BodyOrElse, Failure, Fallback, OrElse, Outcome, Saving, SharedOrElse, by_outcome, or_else,
};
pub use self::release::guard::LockGuard;
pub use self::run::blocking::BlockingGuard;
pub(crate) use self::run::blocking::run_blocking;
pub(crate) use self::run::held::LeaseCell;
#[cfg(feature = "idempotent")]
pub(crate) use self::run::held::Verdict;
pub(crate) use self::run::lifecycle::{Lifecycle, Prepared, lifecycle, of_prepared};
pub use self::run::started::Started;
pub(crate) use self::run::started::Tracked;
pub(crate) use self::run::{finishers, run};
#[cfg(all(feature = "postgres", feature = "idempotent"))]
pub(crate) use self::saved::write as saved_text;
#[cfg(feature = "idempotent")]
pub use self::saved::{Argument, Plain, Returned, Savable};
#[cfg(feature = "idempotent")]
pub(crate) use self::saved::{member, source_path};
#[cfg(feature = "idempotent")]
pub(crate) use self::values::{Purpose, Retry, Swap};
