//! Tracks the requests that make a caller the holder of a Lease.
//!
//! The API server may apply requests in any order, and may apply one even after its stream was
//! reset. If such a request were cancelled along with its caller, the release would have to check
//! for the Lease repeatedly. To avoid this, the request keeps running in a task, and the release
//! waits for its reply.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::base::clock::Time;
use crate::base::sync::{Mutex, when};

/// Tracks one store's requests to acquire a Lease.
#[derive(Default)]
pub(super) struct Creations {
    /// The number of requests in flight, by token.
    in_flight: Mutex<HashMap<String, usize>>,
    /// The latest send time of a request that has ended without a reply.
    last_unanswered: Mutex<Option<Time>>,
    /// Notified when a request ends.
    ended: Notify,
}

/// A guard that marks one request as in flight until it is dropped.
pub(super) struct Creation {
    creations: Arc<Creations>,
    token: String,
    sent: Time,
    /// Whether a reply has shown that the server is done with the request.
    is_answered: bool,
}

impl Creations {
    /// Records a request before it is sent.
    pub(super) fn begin(self: &Arc<Self>, token: &str) -> Creation {
        *self.in_flight.lock().entry(token.to_owned()).or_default() += 1;
        Creation {
            creations: self.clone(),
            token: token.to_owned(),
            sent: Time::now(),
            is_answered: false,
        }
    }

    /// Waits until no request with `token` is in flight. Returns `false` if a request sent after
    /// `since` may have finished without a reply.
    pub(super) async fn are_answered(&self, token: &str, since: Time) -> bool {
        let have_ended = || (!self.in_flight.lock().contains_key(token)).then_some(());
        when(&self.ended, have_ended).await;

        self.last_unanswered.lock().is_none_or(|sent| sent < since)
    }
}

impl Creation {
    /// Marks the request as answered and no longer in flight.
    pub(super) fn answered(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Creation {
    fn drop(&mut self) {
        let creations = &self.creations;

        // Update `last_unanswered` first, because a release reads it as soon as the request is no
        // longer in flight.
        if !self.is_answered {
            let mut last = creations.last_unanswered.lock();
            *last = Some(self.sent).max(*last);
        }

        let mut in_flight = creations.in_flight.lock();
        if let Some(count) = in_flight.get_mut(&self.token) {
            *count -= 1;
            if *count == 0 {
                in_flight.remove(&self.token);
            }
        }
        drop(in_flight);

        creations.ended.notify_waiters();
    }
}
