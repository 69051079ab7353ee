//! Tracks the unanswered requests to a `Backend`.
//!
//! A request that timed out may still reach the server, and acquire its lock after the release. A
//! `Store` reports this possibility in `Released::settled`. A `Backend` doesn't, so this module
//! keeps a record for each token and key:
//!
//! 1. `begin` counts a request as unanswered before it is sent.
//! 2. Dropping `InFlight` decrements the count if the request received a reply. The record is
//!    removed if the lock wasn't granted and no requests are unanswered.
//! 3. A release uses the count to decide whether any request can still acquire the lock. If none
//!    can, the record is removed.

use std::collections::HashMap;
use std::sync::Arc;

use super::backend::{Attempt, FORGET, Route, value};
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::store::Lock;
use crate::store::token::Token;

/// The records of all locks that the backend may hold, by token and key.
#[derive(Default)]
pub(super) struct Attempts(Mutex<HashMap<String, LockRecord>>);

/// The state of one lock of one acquisition.
#[derive(Clone)]
pub(super) struct LockRecord {
    /// The value that is sent to the backend. See `Entry::value`.
    pub(super) value: String,
    /// Whether a reply has granted the lock.
    pub(super) granted: bool,
    /// The number of requests that may still set the lock.
    pub(super) unanswered: u32,
    /// The connection over which the last unanswered request was sent.
    pub(super) route: Option<Arc<dyn Route>>,
    /// The time after which the record may be evicted.
    expires: Time,
}

/// A guard for a request in flight. It updates the records of the request's locks when it is
/// dropped. If the request was cancelled before its reply arrived, it still counts as unanswered.
pub(super) struct InFlight<'a> {
    attempts: &'a Attempts,
    locks: &'a [Lock<'a>],
    pub(super) values: Vec<String>,
    pub(super) attempt: Attempt,
    pub(super) route: Option<Arc<dyn Route>>,
    /// Whether the backend granted the locks, or `None` if it hasn't replied.
    pub(super) granted: Option<bool>,
}

impl Attempts {
    /// Records that a request for `locks` is about to be sent, and chooses the value for each lock.
    /// If `reuses_values` is false, a retry after a refusal uses values with a fresh token.
    pub(super) fn begin<'a>(&'a self, locks: &'a [Lock<'a>], reuses_values: bool) -> InFlight<'a> {
        let mut records = self.0.lock();
        if records.len() + locks.len() > records.capacity() {
            // Evict expired records before the map grows. A lock that is left to expire is never
            // released, so nothing else would remove its record.
            let now = Time::now();
            records.retain(|_, record| record.expires > now);
        }
        let is_repeated = locks
            .iter()
            .any(|lock| lock.asked_before || records.contains_key(&id(lock)));
        let fresh = (is_repeated && !reuses_values).then(Token::new);
        let mut values = Vec::new();
        for lock in locks {
            let token = fresh.as_ref().map_or(lock.token, Token::as_str);
            let record = records
                .entry(id(lock))
                .or_insert_with(|| LockRecord::new(&Lock { token, ..*lock }));
            record.unanswered = record.unanswered.saturating_add(1);
            record.expires = expiry(lock);
            values.push(record.value.clone());
        }
        let attempt = if is_repeated {
            Attempt::Repeated
        } else {
            Attempt::First
        };
        InFlight {
            attempts: self,
            locks,
            values,
            attempt,
            route: None,
            granted: None,
        }
    }

    /// Returns a lock's record and extends the record's expiry. Returns a blank record if the lock
    /// is unknown.
    pub(super) fn get(&self, lock: &Lock<'_>) -> LockRecord {
        let mut records = self.0.lock();
        let Some(record) = records.get_mut(&id(lock)) else {
            return LockRecord::new(lock);
        };
        record.expires = expiry(lock);
        record.clone()
    }

    pub(super) fn remove(&self, lock: &Lock<'_>) {
        self.0.lock().remove(&id(lock));
    }
}

impl LockRecord {
    fn new(lock: &Lock<'_>) -> LockRecord {
        LockRecord {
            value: value(lock),
            granted: false,
            unanswered: 0,
            route: None,
            expires: expiry(lock),
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut records = self.attempts.0.lock();
        for id in self.locks.iter().map(id) {
            let Some(record) = records.get_mut(&id) else {
                continue;
            };
            let Some(granted) = self.granted else {
                record.route.clone_from(&self.route);
                continue;
            };
            record.granted |= granted;
            record.unanswered = record.unanswered.saturating_sub(1);
            if !record.granted && record.unanswered == 0 {
                records.remove(&id);
            }
        }
    }
}

fn id(lock: &Lock<'_>) -> String {
    [lock.token, lock.key].concat()
}

fn expiry(lock: &Lock<'_>) -> Time {
    Time::after(lock.ttl).saturating_add(FORGET)
}
