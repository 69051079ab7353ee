//! Implements `at_most_once`: a function never starts until the store has recorded the attempt.
//!
//! # Data
//!
//! A key's *mark* is stored as the saved result of a separate key, `<key>%distlock.mark`. The mark
//! identifies one attempt, and records whether that attempt is running or has ended. A key is *in
//! doubt* if it has a mark but no result, and no lock holder is running the mark's attempt.
//!
//! While an attempt is running, its mark includes a *horizon*: the deadline by which the attempt
//! must have stopped. The deadline is stored as a duration from the time of the write, which is the
//! horizon's *length*. The first horizon is much longer than a lease, so most attempts never need
//! to extend it.
//!
//! `recover` is the application's function for finding out whether an interrupted attempt had an
//! effect. Such an effect can take up to `settle` to become visible, so a negative answer can only
//! be trusted after that time. A *definite* error is an error that the application has declared to
//! be proof that the attempt had no effect.
//!
//! If `LockManager::recover` finds no effect, it sets the mark's `is_checked` flag (`recovery.rs`).
//! The key is then no longer in doubt, but a call that has its own `recover` still runs that lookup
//! once before starting the function. If the lookup finds a result, the call can return the result
//! only if its request matches the request recorded in the mark (`comparison.rs`).
//!
//! # Steps
//!
//! `state.rs` contains the rules for these steps, and the other files send the requests.
//!
//! 1. The call acquires its lock like any other idempotent call. This means that a saved result
//!    takes precedence over a mark, and that a duplicate call waits for one that is still running.
//!    The store may create the mark in the same request (`first_write.rs`).
//! 2. If the acquisition didn't create the mark, `gate.rs` does. If the key already has a mark, the
//!    attempt that wrote it has lost the lock, and will therefore stop within one lease. The call
//!    shortens that mark's horizon to one lease (`slot.rs`), and then either fails or runs
//!    `recover` (`question.rs`).
//! 3. The function runs. Once a third of the horizon has passed, `horizon.rs` rewrites the mark in
//!    the background with a horizon that is twice as long.
//! 4. `closing.rs` makes the last write. After a success, it deletes the mark, or sets it to expire
//!    with the result, before the call returns. If the attempt had no effect, it clears the mark
//!    before the lock is released. In every other case, it records in the mark that the attempt has
//!    ended.
//!
//! An idempotent call without `at_most_once` writes no mark, but fails if its key is in doubt
//! (`doubt_check.rs`).
//!
//! # Dropped calls
//!
//! What happens to the mark of a dropped call depends on how far the call has progressed:
//!
//! | Stage | `Drop` of | The mark |
//! |---|---|---|
//! | the acquisition that carries the mark | `Claim` | is cleared by `FirstWrite::undo`. No `State` exists yet, and no function can have started |
//! | the gate's own write | `LockGuard` | is cleared |
//! | reading an earlier mark, running `recover`, or pausing between its runs | none | isn't written. The earlier mark stays |
//! | the function | `LockGuard` | records that the attempt has ended, so the key is in doubt |
//! | the last write | `LockGuard` | gets the same write again, from the watchdog |
//! | the save | `LockGuard` | is deleted or set to expire, after the watchdog has saved the result |
//!
//! Clearing never touches another attempt's mark. If a call's first write is meant to replace an
//! earlier mark and is delayed, the request to clear it may arrive first and do nothing. The
//! delayed write then succeeds and wrongly puts the key in doubt, but no work is repeated.
//!
//! # Invariants
//!
//! - A mark is only ever changed by compare-and-swap, and every write stores a unique value, so a
//!   late request can't erase a successor's mark. The exception is the *tombstone* that replaces a
//!   cleared mark, which normally has a fixed text. An attempt writes a unique tombstone only if
//!   its own write expects a tombstone and may still arrive. If a later attempt or an operator
//!   stores the fixed text again before that write arrives, the write succeeds. This wrongly puts
//!   the key in doubt, but never repeats any work.
//! - A mark is deleted only while its key has a result. Where a failover could preserve the
//!   deletion but lose the result, the mark is set to expire just before the result instead of
//!   being deleted. `forget_doubt` is an exception: it deletes the mark as a last resort if it can
//!   neither acquire the lock nor write a tombstone.
//! - If the key has no result, the mark is *cleared* rather than deleted. This replaces it with a
//!   short-lived tombstone, which prevents a late first write from recreating it.
//! - An attempt lasts as long as any work that distlock keeps running for it, such as a detached
//!   nested call or a blocking closure, whether or not its lock is still held (`lease/retention.rs`).
//! - Until the work is done, a lease is never extended beyond the last horizon that the store has
//!   confirmed.
//! - A mark's age is measured by the store's clock or by this process's monotonic clock, never by
//!   another process's wall clock.
//!
//! # Edge cases
//!
//! If an attempt keeps running without its lock, its mark is rewritten three times per `ttl`, each
//! time with a horizon that is one `ttl` away. The same happens for a call that has lost its lock and
//! is neither polled nor dropped.
//!
//! If the store loses a mark while a call is waiting for `settle` to pass, that call restores the
//! mark.
//!
//! Each rewrite by a running attempt also restores a lost mark. If the process crashes before the
//! next rewrite, no record of the attempt remains. Only the first write of a mark waits for the
//! store's replicas, and only that write is refused by a store that forgets (`Lock::starts_attempt`).
//!
//! With `on_drop = finish`, a call that is dropped during `recover` lets `recover` complete, but
//! doesn't start the function. A result that `recover` finds is saved. If it finds nothing and
//! `settle` has passed, the key is no longer in doubt. Inside `FinishLayer`, the call isn't
//! dropped, so the function does start.
//!
//! The time spent in `recover` counts toward an outer call's `max_hold`, and toward the `ttl` of a
//! lock with `watchdog = false`. If less of that time is left than the call has already taken, the
//! function doesn't start and the call returns `LockError::Lost`. The key is then no longer in
//! doubt.
//!
//! `keep_doubt` is measured from the end of the attempt, or from the horizon after a crash. A retry
//! may wait for `ttl + settle`, and the mark must not expire during that wait. The mark's lifetime
//! is therefore extended by that time if `keep_doubt` is less than ten times as long. Switching a
//! function to `#[once]` doesn't change when an existing mark expires.

mod first_write;
mod gate;
mod question;
mod time_limits;
mod comparison;
mod attempt;
mod horizon;
mod closing;
mod state;
mod recovery;
mod operator;
mod unreadable;
mod doubt_check;
mod slot;
mod format;
#[cfg(fuzzing)]
pub mod fuzz;

pub(crate) use self::attempt::MarkedAttempt;
pub(super) use self::doubt_check::DoubtCheck;
pub(super) use self::first_write::FirstWrite;
pub(super) use self::format::mark_key;
pub use self::gate::Gate;
pub(crate) use self::operator::Forget;
pub(crate) use self::recovery::PendingRecovery;
pub(crate) use self::unreadable::UnreadableResult;
