//! One call of a locked function: acquire the locks, run the body, release the locks.
//!
//! # Steps
//!
//! 1. [`Engine::request`] resolves and checks the options. Nothing is sent yet.
//! 2. `acquire.rs` gets the locks. Without `wait`, it retries with backoff (`attempts.rs`). With
//!    `wait`, it queues (`wait.rs`, `wait_all.rs`). Keys that the task already holds are reentered
//!    (`nested.rs`). An idempotent call may get a saved result instead, and skips steps 3 and 4.
//! 3. `lifecycle.rs` polls the body, and checks the lease before each poll. The watchdog renews the
//!    lease meanwhile.
//! 4. `guard.rs` releases the locks and saves the result, or hands the lock over to the next local
//!    caller.
//! 5. `run.rs` turns the outcome into the function's return value (`outcome.rs`).
//!
//! # Invariants
//!
//! - A call can be dropped at any `.await`. So whatever it may have in the store has an owner whose
//!   `Drop` passes it to the watchdog: `Claim` or `StoreWait` before the grant, and [`LockGuard`]
//!   after it.
//! - The body starts only under a lease that is held, and is dropped before its lock is released.
//! - Several keys are awaited in sorted order. So calls with several keys don't deadlock each
//!   other. Nested calls that add keys can, and `order.rs` warns of that.
//! - Only `run.rs` and the conversions of the result are compiled for each locked function. The
//!   rest sees the body as a trait object.

mod run;
mod lifecycle;
mod outcome;
#[cfg(feature = "idempotent")]
mod saved;
#[cfg(feature = "idempotent")]
pub(crate) mod at_most_once;
#[cfg(not(feature = "idempotent"))]
#[path = "call/at_most_once/stub.rs"]
mod at_most_once;
#[cfg(feature = "idempotent")]
mod values;
mod replay;
mod acquire;
mod wait_all;
mod wait;
mod attempts;
mod front;
mod acquiring;
mod result_poll;
mod claim;
mod nested;
mod own_transaction;
mod order;
#[cfg(feature = "idempotent")]
mod conflicts;
mod fencing;
mod frames;
mod holders;
mod blocking;
mod started;
mod guard;
mod release;
mod engine;

pub(crate) use self::acquire::acquire_guard;
pub use self::blocking::BlockingGuard;
pub(crate) use self::blocking::run_blocking;
pub(crate) use self::engine::Engine;
pub(crate) use self::frames::HeldLocks;
#[cfg(feature = "test-util")]
pub(crate) use self::frames::held;
#[cfg(test)]
pub(crate) use self::frames::innermost;
pub use self::guard::LockGuard;
pub(crate) use self::lifecycle::{LeaseCell, Lifecycle, Prepared, lifecycle, of_prepared};
pub use self::outcome::{
    BodyOrElse, Failure, Fallback, OrElse, Outcome, Saving, SharedOrElse, by_outcome, or_else,
};
#[cfg(feature = "idempotent")]
pub use self::replay::track_replay;
pub(crate) use self::run::run;
#[cfg(feature = "idempotent")]
pub(crate) use self::saved::member;
#[cfg(all(feature = "postgres", feature = "idempotent"))]
pub(crate) use self::saved::write as saved_text;
#[cfg(feature = "idempotent")]
pub use self::saved::{Argument, Plain, Returned, Savable};
pub use self::started::Started;
pub(crate) use self::started::Tracked;
#[cfg(feature = "idempotent")]
pub(crate) use self::values::{Purpose, Retry, Swap};
