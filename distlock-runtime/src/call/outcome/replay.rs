//! Tells a caller whether its result was replayed.

use std::cell::Cell;

tokio::task_local! {
    // Whether the last idempotent call in the scope was a replay. `None` if there was no such call.
    static REPLAYED: Cell<Option<bool>>;
}

/// Awaits `future`, and also returns whether its idempotent call replayed a saved result.
///
/// The flag is `false` if the function ran, if `recover` has found the result of an interrupted
/// attempt, or if the call failed. It is `true` if `recover` has stood in for a saved result that
/// can't be read.
///
/// `future` may be the call itself, or a whole request handler. If it makes several idempotent calls,
/// the one that ends last counts. Calls in tasks that it spawns don't count.
///
/// # Cancel safety
///
/// If the returned future is dropped, `future` is dropped, too.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, distributed_lock, track_replay};
///
/// #[distributed_lock(key = "order:<id>", idempotent = "24h", on_drop = finish)]
/// async fn pay(id: u64) -> Result<u32, LockError> { Ok(7) }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// LockManager::in_memory().install()?;
/// assert!(matches!(track_replay(pay(42)).await, (Ok(7), false)));
/// assert!(matches!(track_replay(pay(42)).await, (Ok(7), true)));
/// # Ok(()) }
/// ```
#[cfg(feature = "idempotent")]
pub async fn track_replay<F: Future>(future: F) -> (F::Output, bool) {
    let (output, replayed) = REPLAYED
        .scope(Cell::new(None), async {
            (future.await, REPLAYED.with(Cell::get))
        })
        .await;

    // A middleware around the caller may track the same call.
    if let Some(replayed) = replayed {
        note(replayed);
    }

    (output, replayed == Some(true))
}

/// Records whether an idempotent call was a replay, if it runs inside `track_replay`.
pub(in crate::call) fn note(replayed: bool) {
    let _ = REPLAYED.try_with(|last| last.set(Some(replayed)));
}
