//! One call, from its keys to its end.

mod run;
mod lifecycle;
mod outcome;
#[cfg(feature = "idempotent")]
mod saved;
#[cfg(feature = "idempotent")]
pub(crate) mod at_most_once;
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
mod order;
mod fencing;
mod frames;
mod holders;
mod blocking;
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
    BodyOrElse, Failure, Fallback, OrElse, Outcome, Saving, by_outcome, or_else,
};
#[cfg(feature = "idempotent")]
pub use self::replay::track_replay;
pub(crate) use self::run::run;
#[cfg(all(feature = "postgres", feature = "idempotent"))]
pub(crate) use self::saved::write as saved_text;
#[cfg(feature = "idempotent")]
pub use self::saved::{Plain, Returned, Savable};
