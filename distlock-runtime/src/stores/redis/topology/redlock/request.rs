//! What servers are asked about a lock.

use std::sync::Arc;
use std::time::Duration;

use super::placement::{LockValue, Placements};
use crate::clock::Time;
use crate::store::Lock;
use crate::stores::Result;

/// A request about one value of a lock. It outlives the call, because servers may answer after a
/// majority has.
pub(super) struct Request {
    /// The place of the lock among those that the caller asks for.
    pub(super) index: usize,
    key: String,
    owner: String,
    ttl: Duration,
    pub(super) timeout: Duration,
    /// When the time of the call is over.
    until: Time,
    fenced: bool,
    pub(super) value: Arc<LockValue>,
    /// For an acquisition, the earlier attempts whose values may still stand somewhere.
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
    /// One server has a small part of the ttl for its answer. A frozen server must not use up the
    /// lease.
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

    /// Requests about locks that were acquired, for those attempts of each that `attempts` returns.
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

    /// The lock as the server sees it, with what is left of its time.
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

/// The locks of several requests.
pub(super) fn locks_of(requests: &[Request]) -> Vec<Lock<'_>> {
    requests.iter().map(Request::lock).collect()
}

/// How long the requests may take.
pub(super) fn timeout_of(requests: &[Request]) -> Duration {
    requests
        .first()
        .map_or(Duration::ZERO, |request| request.timeout)
}

/// Makes one answer for each lock of the answers about its values. A lock is held if one of its
/// values is.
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
