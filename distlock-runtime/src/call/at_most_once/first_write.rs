//! The first write of a mark, which a store may perform as part of acquiring the lock.
//!
//! The mark is only sent with the first lock request of a single-key call. Later requests can't
//! include it, for two reasons: a queue might hand the lock to a waiter that has already left, and
//! a retry might be sent after the mark's horizon has passed.

use std::sync::Arc;
use std::time::Duration;

use super::format::{OwnMark, Tombstone, Write, mark_key};
use super::slot::MarkSlot;
use crate::base::clock::Time;
use crate::base::task;
use crate::call::engine::Engine;
use crate::lease::TokenGuard;
use crate::request::Acquisition;
use crate::store::MarkChange;

/// The minimum time from a mark's first write to its horizon. This is long enough for a payment to
/// finish well before its mark needs to be rewritten.
const MIN_HORIZON: Duration = Duration::from_secs(60);

/// Replaces `MIN_HORIZON` if the mark and its lock are on different shards. The time is longer
/// because an outage of the mark's shard could prevent us from extending the horizon, even though
/// the lock can still be renewed.
const MIN_REMOTE_HORIZON: Duration = Duration::from_secs(3_600);

/// A mark that an acquisition may have created.
#[derive(Debug)]
pub(crate) struct FirstWrite {
    pub(super) mark: OwnMark,
    pub(crate) change: Arc<MarkChange>,
    pub(super) horizon: Duration,
    /// A timestamp taken before the acquisition was sent. The horizon is measured from this time.
    pub(super) sent: Time,
}

impl FirstWrite {
    /// Prepares the mark for the first request of an acquisition. Returns `None` if the call has
    /// several keys.
    pub(crate) fn of(engine: &Engine, acquisition: &Acquisition) -> Option<Box<FirstWrite>> {
        let request = &acquisition.request;
        if request.keys.len() > 1 {
            return None;
        }

        let key = request.keys.first().as_str();
        let mark_key = mark_key(key);
        let lease = request.settings.ttl;
        let horizon = first_horizon(engine, key, &mark_key, lease);
        let mark = OwnMark::new(request, acquisition.token(), lease);
        let Write { text, keep } = mark.running(horizon);

        Some(Box::new(FirstWrite {
            mark,
            change: Arc::new(MarkChange::new(mark_key, text, keep)),
            horizon,
            sent: Time::now(),
        }))
    }

    /// Clears the mark of an acquisition whose function never started, and then releases the lock.
    /// If the lock were released first, the next caller would find the key in doubt.
    pub(crate) fn undo(self: Box<Self>, engine: Arc<Engine>, token: TokenGuard) {
        let Ok(runtime) = engine.watchdog.ensure_running().cloned() else {
            return;
        };

        let closing = token.begin_closing();
        let slot = MarkSlot::of(engine, token.locks().request).in_background();
        task::spawn_on(&runtime, async move {
            let start = Time::now();
            // An acquisition never overwrites a tombstone, so the plain one is enough to block it.
            let stored = || Some(self.change.text.clone());
            let clear = || slot.clear_own(&self.mark, stored(), Tombstone::Plain);

            let lease = slot.request().settings.ttl;
            let cleared = slot.retry_until(start.saturating_add(lease), clear).await;
            drop((token, closing));

            // The lock has already been released, but keep trying, because a leftover mark would
            // put the key in doubt.
            if cleared.is_err_and(|error| error.is_transient()) {
                let _ = slot
                    .retry_until(start.saturating_add(self.change.keep), clear)
                    .await;
            }
        });
    }
}

/// Returns the time from the first write of `key`'s mark to its horizon. `lease` is the `ttl` of
/// the key's lock.
pub(super) fn first_horizon(
    engine: &Engine,
    key: &str,
    mark_key: &str,
    lease: Duration,
) -> Duration {
    let is_remote = engine.capabilities(key).shard != engine.capabilities(mark_key).shard;
    let shortest = if is_remote {
        MIN_REMOTE_HORIZON
    } else {
        MIN_HORIZON
    };
    shortest.max(4 * lease)
}
