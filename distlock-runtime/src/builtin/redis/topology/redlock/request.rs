//! An owned copy of a lock, for requests that may outlive their call.

use std::sync::Arc;
use std::time::Duration;

use super::placement::{LockValue, Placements};
use crate::base::clock::Time;
use crate::builtin::Result;
use crate::store::Lock;

/// A request that operates on the value from one attempt to acquire a lock. The request owns its
/// data, because the call returns once a majority has replied, and a slow server may reply later.
pub(super) struct Request {
    /// The index of the lock among the caller's locks.
    pub(super) index: usize,
    key: String,
    owner: String,
    ttl: Duration,
    /// The timeout for one server.
    pub(super) timeout: Duration,
    /// The deadline of the whole call.
    until: Time,
    fenced: bool,
    pub(super) value: Arc<LockValue>,
    /// For an acquisition, the values of earlier attempts that may still exist somewhere.
    pub(super) earlier: Vec<Arc<LockValue>>,
}

impl Request {
    fn new(index: usize, lock: &Lock<'_>, value: Arc<LockValue>) -> Request {
        Request {
            index,
            key: lock.key.to_owned(),
            owner: lock.owner.to_owned(),
            ttl: lock.ttl,
            timeout: lock.timeout,
            until: Time::after(lock.timeout),
            fenced: lock.fenced,
            value,
            earlier: Vec::new(),
        }
    }

    /// Begins an attempt for each lock.
    ///
    /// Each server's timeout is capped at a tenth of the ttl or 50 ms, whichever is longer, so that
    /// a frozen server doesn't use up the lease.
    pub(super) fn begin(placements: &Placements, locks: &[Lock<'_>]) -> Arc<[Request]> {
        let of_one = |(index, lock): (usize, &Lock<'_>)| {
            let timeout = lock
                .timeout
                .min((lock.ttl / 10).max(Duration::from_millis(50)));

            let (value, earlier) = placements.begin(lock);
            Request {
                timeout,
                earlier,
                ..Request::new(index, lock, value)
            }
        };
        locks.iter().enumerate().map(of_one).collect()
    }

    /// Calls `values` for each lock, and creates one request for each value returned.
    pub(super) fn about(
        locks: &[Lock<'_>],
        values: impl Fn(&Lock<'_>) -> Vec<Arc<LockValue>>,
    ) -> Arc<[Request]> {
        let of_one = |(index, lock)| {
            values(lock)
                .into_iter()
                .map(move |value| Request::new(index, lock, value))
        };
        locks.iter().enumerate().flat_map(of_one).collect()
    }

    /// Returns the lock to send, with this value's token and the remaining timeout.
    pub(super) fn lock(&self) -> Lock<'_> {
        Lock {
            owner: &self.owner,
            timeout: self.timeout.min(self.until.remaining()),
            fenced: self.fenced,
            asked_at: self.value.asked_at,
            ..Lock::new(&self.key, &self.value.token, self.ttl)
        }
    }
}

/// Returns the locks to send for several requests.
pub(super) fn locks_of(requests: &[Request]) -> Vec<Lock<'_>> {
    requests.iter().map(Request::lock).collect()
}

/// Returns the timeout for one server, from the first request.
pub(super) fn timeout_of(requests: &[Request]) -> Duration {
    requests
        .first()
        .map_or(Duration::ZERO, |request| request.timeout)
}

/// Combines one server's replies for individual values into one reply per lock. A lock is held if
/// any of its values is held. Otherwise, an error takes precedence over "not held".
pub(super) fn by_lock(
    locks: usize,
    requests: &[Request],
    answers: impl IntoIterator<Item = Result<bool>>,
) -> Vec<Result<bool>> {
    let mut all = vec![Ok(false); locks];
    for (request, answer) in requests.iter().zip(answers) {
        match (all.get_mut(request.index), answer) {
            (Some(lock), Ok(true)) => *lock = Ok(true),
            (Some(lock @ Ok(false)), Err(error)) => *lock = Err(error),
            _ => {}
        }
    }
    all
}
