//! Calls with `at_most_once`: no body starts before the store knows of it.
//!
//! # Data
//!
//! A key's *mark* is the saved result of the side key `<key>%distlock.mark`. It names one attempt,
//! and says whether that is running or has ended. A key is *in doubt* if it has a mark, no result,
//! and no holder that is running the mark's attempt.
//!
//! Each write of a running mark has a *horizon*: the attempt is over at most that long after the
//! write. The first horizon is far longer than a lease, so most attempts write their mark once.
//!
//! `recover` is the application's function that asks whether an interrupted attempt had an effect.
//! `settle` is how long such an effect can take to appear, so "none found" counts only after that
//! time. A *definite* error is one by which the application proves that there was no effect.
//!
//! A mark is *checked* once `LockManager::recover` has found no effect (`recovery.rs`). It is then
//! no doubt any more, but a call that has its own `recover` asks that once before it runs. Only
//! the mark's own request gets what that finds (`comparison.rs`).
//!
//! # Steps
//!
//! `state.rs` contains the rules for these steps, and the other files send the requests.
//!
//! 1. The call acquires its lock like any idempotent call. So a saved result wins over a mark, and
//!    a duplicate waits for a live call. The store may create the mark in the same request
//!    (`first_write.rs`).
//! 2. Otherwise `gate.rs` creates the mark. If there is one already, its author has lost the lock,
//!    and so stops within one lease. The call shortens the horizon to that (`slot.rs`). Then it
//!    fails, or asks `recover`.
//! 3. The body runs. After a third of the horizon, `horizon.rs` writes the mark again in the
//!    background, with twice the horizon.
//! 4. After a success, `closing.rs` ends the mark with the result, before the call returns. If the
//!    attempt had no effect, it clears the mark before the release. After any other end, it notes
//!    the end in the mark.
//!
//! # Invariants
//!
//! - A mark changes only by compare-and-swap, and no two writes have the same text. So a late
//!   request can't erase a successor's mark. Tombstones are all alike, so a late first write may
//!   replace another one than it has seen. That causes a false doubt, but no repeat.
//! - A mark is deleted only while its key has a result, and only if no failover can keep the
//!   deletion and lose the result. Otherwise it is set to expire just before the result.
//! - Without a result, a mark is *cleared*: replaced by a short-lived tombstone, which keeps a late
//!   first write from creating it again.
//! - No lease is extended beyond the last horizon that the store has confirmed, until the work is
//!   done.
//! - A mark's age comes from the store's clock or from this process's monotonic clock, and never
//!   from the wall clock of another process.
//!
//! # Edge cases
//!
//! A body that runs on without its lock writes its mark three times in each lease, with one lease
//! as the horizon. So does a call that has lost its lock, and is neither polled nor dropped. If the
//! store loses a mark while a call waits for `settle`, that call writes it again.

mod first_write;
mod gate;
mod comparison;
mod attempt;
mod horizon;
mod closing;
mod state;
mod recovery;
mod operator;
mod unreadable;
mod slot;
mod format;
#[cfg(fuzzing)]
pub mod fuzz;

pub(crate) use self::attempt::MarkedAttempt;
pub(super) use self::first_write::FirstWrite;
pub use self::gate::Gate;
pub(crate) use self::operator::Forget;
pub(crate) use self::recovery::PendingRecovery;
pub(crate) use self::unreadable::UnreadableResult;
