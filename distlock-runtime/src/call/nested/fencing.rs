//! Issues a fencing token for a nested call when no outer call has one that covers all its keys.

use crate::base::clock::Time;
use crate::call::engine::Engine;
use crate::lease::Lease;
use crate::store::{Lock, StoreError};
use crate::{FencingToken, LockError, LostReason};

/// Returns a single fencing token for all the locks under `lease`. It is higher than every earlier
/// token for these keys and lower than every later one.
///
/// The keys may be on different servers, so this function requests a token for each key and picks
/// the highest. It then requests a second token for each key that was behind, and fails if that
/// token still hasn't caught up.
pub(super) async fn issue(
    engine: &Engine,
    lease: &Lease,
    until: Time,
) -> Result<FencingToken, LockError> {
    let mut issued = Vec::new();
    for root in lease.roots() {
        let locks = root.acquisition().locks(root.settings().command_timeout);
        for (index, lock) in locks.iter().enumerate() {
            let held = HeldLock {
                root,
                index,
                lock: Lock {
                    fenced: true,
                    ..*lock
                },
            };
            issued.push((held.next_token(engine, until).await?, held));
        }
    }

    let highest = issued
        .iter()
        .map(|(token, _)| *token)
        .max()
        .unwrap_or(FencingToken::MIN);

    for (token, held) in issued {
        if token < highest && held.next_token(engine, until).await? < highest {
            let text = "this key's fencing tokens lag behind those of another key in the same \
                        call; lock all of the keys in the calling function";
            return Err(held.error(engine, 1, StoreError::permanent(text)));
        }
    }

    Ok(highest)
}

/// One lock held by `root`, a lease that isn't nested. `index` is the position of the lock's key
/// among the keys of `root`.
struct HeldLock<'a> {
    root: &'a Lease,
    index: usize,
    lock: Lock<'a>,
}

impl HeldLock<'_> {
    /// Requests a new fencing token for this lock. Retries transient errors until the `until`
    /// deadline.
    async fn next_token(&self, engine: &Engine, until: Time) -> Result<FencingToken, LockError> {
        let mut pauses = self.root.settings().backoff.pauses();
        let mut attempts = 0;
        loop {
            attempts += 1;
            match engine.store.fencing_token(self.lock).await {
                Ok(Some(token)) => return Ok(token),
                Ok(None) => {
                    self.root.lose(LostReason::Gone, self.index);
                    return Err(self.root.lost_error(LostReason::Gone));
                }
                Err(error) if error.is_transient() && Time::now() < until => {
                    engine
                        .pause_after(&error, self.root.request(), pauses.next(None), until)
                        .await?;
                }
                Err(error) => return Err(self.error(engine, attempts, error)),
            }
        }
    }

    fn error(&self, engine: &Engine, attempts: u32, source: StoreError) -> LockError {
        let operation = format!("get a fencing token for lock `{}`", self.lock.key);
        engine.store_error(operation, attempts, source)
    }
}
