//! The first write of a mark, which a store may make together with the acquisition of the lock.
//!
//! Only the first request of a call with one key carries it. A queue may grant the lock to a waiter
//! that is gone, and a retry may come so late that the horizon is used up.

use std::sync::Arc;
use std::time::Duration;

use super::format::{OwnMark, Write, mark_key};
use super::slot::MarkSlot;
use crate::base::clock::Time;
use crate::base::task;
use crate::call::engine::Engine;
use crate::request::Acquisition;
use crate::store::MarkChange;

/// The shortest first horizon. A payment ends long before its mark has to be written again.
const MIN_HORIZON: Duration = Duration::from_secs(60);

/// The shortest first horizon if the mark is on another shard than its lock. That shard may be down
/// while the lock is still renewed.
const MIN_REMOTE_HORIZON: Duration = Duration::from_secs(3_600);

/// A mark that an acquisition may have created.
#[derive(Debug)]
pub(crate) struct FirstWrite {
    pub(super) mark: OwnMark,
    pub(crate) change: Arc<MarkChange>,
    pub(super) horizon: Duration,
    /// A time before the request was sent. The horizon counts from it.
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

    /// Clears the mark of an acquisition that has led to no body, and then releases its lock. In
    /// the other order, the next caller would find a doubt.
    pub(crate) fn undo(self: Box<Self>, engine: Arc<Engine>, acquisition: Acquisition) {
        let Ok(runtime) = engine.watchdog.ensure_running().cloned() else {
            return;
        };

        let expected = engine.watchdog.expect_release();
        let slot = MarkSlot::of(engine, acquisition.request.clone()).in_background();
        task::spawn_on(&runtime, async move {
            let start = Time::now();
            let clear = || async {
                let stored = Some(self.change.text.clone());
                slot.replace_own(&self.mark, stored, || Some(Write::cleared()))
                    .await
                    .map(drop)
            };

            let lease = acquisition.request.settings.ttl;
            let cleared = slot.retry_until(start.saturating_add(lease), clear).await;
            slot.engine.watchdog.release(acquisition);
            drop(expected);

            // The lock is released by now, but a mark that stays would put the key in doubt.
            if cleared.is_err_and(|error| error.is_transient()) {
                let _ = slot
                    .retry_until(start.saturating_add(self.change.keep), clear)
                    .await;
            }
        });
    }
}

/// Returns the horizon of the first write of the mark of `key`, whose lock has this `lease`.
pub(super) fn first_horizon(
    engine: &Engine,
    key: &str,
    mark_key: &str,
    lease: Duration,
) -> Duration {
    let is_remote = engine.store.shard(key) != engine.store.shard(mark_key);
    let shortest = if is_remote {
        MIN_REMOTE_HORIZON
    } else {
        MIN_HORIZON
    };
    shortest.max(4 * lease)
}
