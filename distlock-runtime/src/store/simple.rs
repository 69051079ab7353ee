//! Helpers for stores that send one request for each lock.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::{FutureExt, StreamExt, stream};

use super::{Acquired, Answer, Boxed, Grant, Lock, Refusal, Released, Store, StoreError};

/// Calls `one` for each lock in turn, and passes each result to `answer`. Use it for
/// [`Store::renew`] and [`Store::release`].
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
    let send = move |(index, lock)| one(lock).map(move |reply| answer(index, reply));
    Box::pin(stream::iter(locks.iter().enumerate()).for_each_concurrent(limit, send))
}

/// Acquires one lock after the other, for [`Store::acquire`]. If a lock is refused or its request
/// fails, the locks before it are released.
///
/// The fencing token for all locks is the highest one. So the tokens of all keys have to come from
/// one counter.
pub fn one_by_one<'a, F>(
    store: &'a impl Store,
    locks: &'a [Lock<'a>],
    one: impl Fn(&'a Lock<'a>) -> F + Send + 'a,
) -> Boxed<'a, Result<Acquired, StoreError>>
where
    F: Future<Output = Result<Acquired, StoreError>> + Send + 'a,
{
    Box::pin(async move {
        let mut all = Grant::default();
        for (index, lock) in locks.iter().enumerate() {
            let answer = one(lock).await.map_err(|error| error.at(index));
            if let Ok(Acquired::Granted(grant)) = answer {
                all.fencing_token = all.fencing_token.max(grant.fencing_token);
                all.contended |= grant.contended;
                continue;
            }

            let settled = release(store, locks.get(..index).unwrap_or_default()).await;
            // If the rollback isn't confirmed, the reply must make distlock release the locks
            // again.
            return match answer {
                Ok(Acquired::Refused(refusal)) => {
                    let unsettled = refusal.unsettled || !settled;
                    Ok(Acquired::Refused(Refusal {
                        index,
                        unsettled,
                        ..refusal
                    }))
                }
                Ok(Acquired::Done(_)) if !settled => Err(StoreError::unsettled(
                    "whether the locks of a repeated call could be released isn't known",
                )),
                Err(error) if !settled => Err(StoreError::unanswered(error.to_string()).at(index)),
                answer => answer,
            };
        }

        Ok(Acquired::Granted(all))
    })
}

/// Releases locks. Returns whether all releases are settled.
async fn release(store: &impl Store, locks: &[Lock<'_>]) -> bool {
    let settled = AtomicUsize::new(0);
    let answer = |_, released: Result<Released, StoreError>| {
        if released.is_ok_and(|released| released.settled) {
            settled.fetch_add(1, Ordering::Relaxed);
        }
    };

    store.release(locks, &answer).await;
    settled.into_inner() == locks.len()
}
