//! Tells a caller whether its result was replayed.

use std::cell::Cell;
#[cfg(feature = "idempotent")]
use std::pin::Pin;

tokio::task_local! {
    // Whether the last idempotent call in the scope was a replay. `None` if there was no such call.
    static REPLAYED: Cell<Option<bool>>;
}

/// Awaits `future` and returns its output, with a flag that tells you whether a saved result was
/// replayed.
///
/// The flag is `true` if the idempotent call in `future` returned a saved result, and `false` if
/// the function ran or the call failed.
///
/// `future` can be the call itself or a whole request handler. If it makes several idempotent
/// calls, the flag describes the call that finishes last. Calls in spawned tasks are ignored.
///
/// If `recover` finds the result of an interrupted attempt, the flag is `false`. If `recover`
/// supplies the result because the saved result couldn't be read, the flag is `true`.
///
/// # Cancel safety
///
/// Dropping the returned future also drops `future`.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, distributed_lock, track_replay};
///
/// #[distributed_lock(key = "order:<id>", idempotent = "24h", on_drop = finish)]
/// async fn ship(id: u64) -> Result<u32, LockError> { Ok(7) }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// LockManager::in_memory().install()?;
/// assert!(matches!(track_replay(ship(42)).await, (Ok(7), false)));
/// assert!(matches!(track_replay(ship(42)).await, (Ok(7), true)));
/// # Ok(()) }
/// ```
#[cfg(feature = "idempotent")]
pub fn track_replay<F: Future>(future: F) -> impl Future<Output = (F::Output, bool)> {
    track_boxed(Box::pin(future))
}

/// Implements `track_replay`. `future` is boxed, because this function and its block would each
/// store a copy of it.
#[cfg(feature = "idempotent")]
async fn track_boxed<F: Future>(future: Pin<Box<F>>) -> (F::Output, bool) {
    let (output, replayed) = REPLAYED
        .scope(Cell::new(None), async {
            (future.await, REPLAYED.with(Cell::get))
        })
        .await;

    // Pass the flag on to any enclosing `track_replay`, because middleware may be tracking the same
    // call.
    if let Some(replayed) = replayed {
        note(replayed);
    }

    (output, replayed == Some(true))
}

/// Records whether an idempotent call was a replay. Does nothing outside `track_replay`.
pub(in crate::call) fn note(replayed: bool) {
    let _ = REPLAYED.try_with(|last| last.set(Some(replayed)));
}
