//! Sends one release for all locks of an acquisition, and merges the store's replies.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::request::Acquisition;
use crate::store::{Answer, Lock, Released, Renewed, Store, StoreError};
use crate::types::options::Options;

/// The merged replies to a release.
#[derive(Clone)]
pub(crate) struct ReleaseOutcome {
    /// `held` and `settled` are each true only if they are true for every lock.
    pub(crate) released: Released,
    /// The index of the first lock that was reported as no longer held, or 0.
    pub(crate) lost_key: usize,
    /// Whether the result of the call was saved.
    pub(crate) is_saved: bool,
}

/// The replies received so far.
struct Tally {
    /// The number of locks that are still waiting for a reply.
    open: usize,
    outcome: Result<ReleaseOutcome, StoreError>,
}

/// Releases all locks of one acquisition.
///
/// Returns as soon as there is a reply for every lock, even if the store's future hasn't completed.
/// If a shutdown has interrupted `min_hold`, the locks aren't released, but are set to expire at
/// the end of `min_hold`.
///
/// # Errors
///
/// Returns the error for the first lock that the store couldn't release or didn't reply for.
///
/// # Cancel safety
///
/// If the future is dropped, any of the locks may still be held.
pub(crate) async fn release(
    store: &dyn Store,
    acquisition: &Acquisition,
    timeout: Duration,
) -> Result<ReleaseOutcome, StoreError> {
    let locks = acquisition.locks(timeout);
    let tally = Mutex::new(Tally {
        open: locks.len(),
        outcome: Ok(ReleaseOutcome {
            released: Released {
                held: true,
                settled: true,
            },
            lost_key: 0,
            is_saved: false,
        }),
    });

    let answer = |key: usize, answer| {
        let saves = locks.get(key).is_some_and(|lock| lock.save.is_some());
        tally.lock().add(key, saves, answer);
    };

    let left_until = acquisition.request.left_until.get();
    let rest = left_until.map_or(Duration::ZERO, |end| end.remaining());
    let mut releasing = if rest.is_zero() {
        store.release(&locks, &answer)
    } else {
        boxed(expire_after(rest, store, &locks, &answer))
    };

    poll_fn(|cx| {
        let is_over = releasing.as_mut().poll(cx).is_ready();

        let mut tally = tally.lock();
        if !is_over && tally.open > 0 {
            return Poll::Pending;
        }

        if tally.open > 0 && tally.outcome.is_ok() {
            tally.outcome = Err(StoreError::unanswered(
                "the store didn't respond to one of the release requests",
            ));
        }
        Poll::Ready(tally.outcome.clone())
    })
    .await
}

/// Renews the locks of an acquisition with a shorter `ttl`, and ignores the replies.
///
/// If a shutdown interrupts `min_hold` meanwhile, its last renewal may reach the store first, and this
/// request would undo it. That renewal is then sent again.
pub(crate) async fn shorten(
    store: &dyn Store,
    acquisition: &Acquisition,
    ttl: Duration,
    timeout: Duration,
) {
    expire_after(ttl, store, &acquisition.locks(timeout), &|_, _| ()).await;

    if acquisition.request.left_until.get().is_some() {
        // After an error, the locks still expire after `ttl`.
        let _ = release(store, acquisition, timeout).await;
    }
}

/// Renews the locks one last time, so that they expire after `rest`. The replies are passed to
/// `answer` as if this were a release.
async fn expire_after(
    rest: Duration,
    store: &dyn Store,
    locks: &[Lock<'_>],
    answer: Answer<'_, Released>,
) {
    // A lock's `ttl` has a minimum, so round up if very little time is left.
    let ttl = rest.max(Options::MIN_TTL);
    let locks: Vec<_> = locks.iter().map(|lock| Lock { ttl, ..*lock }).collect();

    let renewed = |index, reply: Result<Renewed, StoreError>| {
        let held = match reply {
            Ok(renewed) => Ok(renewed == Renewed::Extended),
            // A revoked lock expires automatically.
            Err(error) if error.is_revoked() => Ok(false),
            Err(error) => Err(error),
        };
        answer(
            index,
            held.map(|held| Released {
                held,
                settled: true,
            }),
        );
    };
    store.renew(&locks, &renewed).await;
}

impl Tally {
    /// Merges in the reply for the lock at index `key`. `saves` is true if that lock carries the
    /// result.
    fn add(&mut self, key: usize, saves: bool, answer: Result<Released, StoreError>) {
        self.open = self.open.saturating_sub(1);
        match (answer, &mut self.outcome) {
            (Ok(released), Ok(outcome)) => {
                if outcome.released.held && !released.held {
                    outcome.lost_key = key;
                }
                outcome.is_saved |= saves && released.held;
                outcome.released.held &= released.held;
                outcome.released.settled &= released.settled;
            }
            (Err(error), outcome @ Ok(_)) => *outcome = Err(error.at(key)),
            (_, Err(_)) => {}
        }
    }
}
