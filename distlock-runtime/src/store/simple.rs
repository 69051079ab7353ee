//! Helpers for stores that send one request for each lock.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::{StreamExt, stream};

use super::{Acquired, Answer, Boxed, Grant, Lock, Refusal, Released, Store, StoreError};
use crate::base::erased::boxed;

/// Calls `one` for each lock in turn, and passes each result to `answer`.
///
/// Use this helper to implement [`Store::renew`] and [`Store::release`].
pub fn each<'a, T, F>(
    locks: &'a [Lock<'a>],
    answer: Answer<'a, T>,
    one: impl Fn(&'a Lock<'a>) -> F + Send + 'a,
) -> Boxed<'a, ()>
where
    T: 'a,
    F: Future<Output = Result<T, StoreError>> + Send + 'a,
{
    concurrently(1, locks, answer, one)
}

/// Like [`each`], with up to `limit` calls of `one` in flight.
pub(crate) fn concurrently<'a, T: 'a, F: Future<Output = Result<T, StoreError>> + Send + 'a>(
    limit: usize,
    locks: &'a [Lock<'a>],
    answer: Answer<'a, T>,
    one: impl Fn(&'a Lock<'a>) -> F + Send + 'a,
) -> Boxed<'a, ()> {
    let send = move |(index, lock)| {
        let reply = one(lock);
        boxed(async move { answer(index, reply.await) })
    };
    boxed(stream::iter(locks.iter().enumerate()).for_each_concurrent(limit, send))
}

/// Acquires locks one at a time by calling `one` for each of them.
///
/// Use this helper to implement [`Store::acquire`]. If a lock is refused or its request fails, the
/// locks that were already acquired are released.
///
/// The highest fencing token is used for all the locks, so the tokens for all keys must come from a
/// single counter.
pub fn one_by_one<'a, F>(
    store: &'a impl Store,
    locks: &'a [Lock<'a>],
    one: impl Fn(&'a Lock<'a>) -> F + Send + 'a,
) -> Boxed<'a, Result<Acquired, StoreError>>
where
    F: Future<Output = Result<Acquired, StoreError>> + Send + 'a,
{
    boxed(async move {
        let mut all = Grant::default();
        for (index, lock) in locks.iter().enumerate() {
            let answer = one(lock).await.map_err(|error| error.at(index));
            if let Ok(Acquired::Granted(grant)) = answer {
                all.fencing_token = all.fencing_token.max(grant.fencing_token);
                all.contended |= grant.contended;
                continue;
            }

            debug_assert!(index < locks.len(), "the lock index must be in bounds");
            let rollback = release(store, locks.get(..index).unwrap_or_default()).await;
            return match (answer, rollback) {
                (Ok(Acquired::Refused(refusal)), Rollback::Settled | Rollback::Unsettled) => {
                    let unsettled = refusal.unsettled || rollback == Rollback::Unsettled;
                    Ok(Acquired::Refused(Refusal {
                        index,
                        unsettled,
                        ..refusal
                    }))
                }
                // An unsettled error makes distlock release the locks again and retry with a new
                // token. If the retry reused the token, a release that is still in flight could
                // free the retry's locks. Even an answered release may have been sent twice.
                (Err(error), Rollback::Settled) if index > 0 => Err(error.into_unsettled()),
                (answer, Rollback::Settled) => answer,
                (Ok(_), _) => Err(StoreError::unsettled(
                    "the store didn't confirm that the call's other locks were released",
                )
                .at(index)),
                (Err(error), _) => Err(StoreError::unsettled(error.to_string()).at(index)),
            };
        }

        Ok(Acquired::Granted(all))
    })
}

/// The outcome of releasing the locks that a failed attempt had acquired.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rollback {
    Settled,
    /// The store responded to every release, but a delayed request might still set a lock.
    Unsettled,
    /// A release may still be in flight.
    Unanswered,
}

async fn release(store: &impl Store, locks: &[Lock<'_>]) -> Rollback {
    let (answered, settled) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let answer = |_, released: Result<Released, StoreError>| {
        if let Ok(released) = released {
            answered.fetch_add(1, Ordering::Relaxed);
            settled.fetch_add(released.settled.into(), Ordering::Relaxed);
        }
    };
    store.release(locks, &answer).await;

    if settled.into_inner() == locks.len() {
        Rollback::Settled
    } else if answered.into_inner() == locks.len() {
        Rollback::Unsettled
    } else {
        Rollback::Unanswered
    }
}
