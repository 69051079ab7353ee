//! Calls with `at_most_once`: no body starts before the store knows of it.
//!
//! # Data
//!
//! A key's *mark* is the saved result of the side key `<key>%distlock.mark`. It names one attempt,
//! and says whether that is running or has ended. A key is *in doubt* if it has a mark, no result,
//! and no holder that is the mark's author.
//!
//! `recover` is the application's function that asks whether an interrupted attempt had an effect.
//! `settle` is how long such an effect can take to appear, so "none found" counts only after that
//! time. A *definite* error is one by which the application proves that there was no effect.
//!
//! # Steps
//!
//! 1. The call acquires its lock like any idempotent call. So a saved result wins over a mark, and
//!    a duplicate waits for a live call.
//! 2. `gate.rs` creates the mark. If there is one already, its author is gone: the call fails, or
//!    asks `recover`.
//! 3. The body runs, and each renewal of its lease writes the mark again.
//! 4. After a success, the result is saved, and the mark is left to expire. If the attempt had no
//!    effect, `attempt.rs` clears the mark before the release. After any other end, it notes the
//!    end in the mark.
//!
//! # Invariants
//!
//! - A mark changes only by compare-and-swap, and is never deleted (`slot.rs`): clearing it writes
//!   a short-lived tombstone. So a late request can't erase a successor's mark.
//! - An attempt is over at most one ttl after the last write of a running mark, and at the write of
//!   an ended one.
//! - A mark's age comes from the store's clock or from this process's monotonic clock, and never
//!   from the wall clock of another process.
//!
//! # Edge cases
//!
//! If the store loses a mark while a call waits for `settle`, that call writes it again, unless its
//! own lock is lost first. A call that has lost its lock and is neither polled nor dropped keeps
//! its mark fresh, so `settle` doesn't pass. In a Redis Cluster, a mark may be on another node than
//! its lock.

mod gate;
mod attempt;
mod operator;
mod slot;
mod format;
#[cfg(fuzzing)]
pub mod fuzz;

pub(crate) use self::attempt::MarkedAttempt;
pub use self::gate::Gate;
pub use self::operator::Doubt;
