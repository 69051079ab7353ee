//! Server-side timeouts, which prevent a statement from outliving its request.
//!
//! While a backend process is waiting for a row lock, a standby or the network, it doesn't notice
//! that its client has gone. Without these timeouts, every retry would leave another such process
//! behind, still holding its row locks.

use std::time::Duration;

use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

use crate::base::task;

/// The default `lock_timeout`. It is short because a statement holds its other row locks while it
/// waits. A statement that times out is retried.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// The `lock_timeout` that applies when a rolled-back batch is retried as several smaller batches.
/// The timeout is short, because these batches could block one after another while other callers
/// wait. It is still longer than a flush of the write-ahead log.
pub(crate) const SPLIT_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// The `lock_timeout` for renewals. A renewal's row might be locked by a statement that is itself
/// waiting for another row. Renewals have a longer timeout, so that the other statement gives up
/// first.
pub(crate) const RENEWAL_LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a client may go without reading or sending before the server aborts its transaction.
const MAX_STALL_MILLIS: u32 = 5_000;

/// Which of a session's existing timeouts a request accepts, from strictest to most lenient.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reuse {
    /// Only the request's own timeouts.
    Exact,
    /// For acquisitions: the same `lock_timeout`, and 80 to 100% of the `statement_timeout`.
    Similar,
    /// For releases that save no result: any shorter timeouts. If one expires, the request is sent
    /// again with the time that is left. If that fails too, the watchdog retries the release.
    Shorter,
}

/// The timeouts of one request.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// How long the client waits for the reply.
    pub(crate) time: Duration,
    pub(crate) lock_timeout: Duration,
    pub(crate) reuse: Reuse,
}

impl Limits {
    /// Returns the limits for a request with this timeout and the usual [`LOCK_TIMEOUT`].
    pub(crate) fn within(time: Duration) -> Limits {
        Limits {
            time,
            lock_timeout: LOCK_TIMEOUT,
            reuse: Reuse::Exact,
        }
    }

    /// Like [`within`](Self::within), but applies `reuse` unless the request is the watchdog's.
    pub(crate) fn reusing(time: Duration, reuse: Reuse) -> Limits {
        let mut limits = Limits::within(time);
        if !task::is_watchdog() {
            limits.reuse = reuse;
        }
        limits
    }

    /// Returns the server's timeouts, which are shorter than the client's so that the server gives
    /// up first. `user_max` is the user's own `statement_timeout`, which is never exceeded.
    pub(super) fn on_server(self, user_max: Option<Duration>) -> ServerTimeouts {
        ServerTimeouts {
            statement: millis((self.time * 3 / 4).min(user_max.unwrap_or(Duration::MAX))),
            lock: millis(self.lock_timeout.min(self.time / 2)),
        }
    }
}

/// A `statement_timeout` and a `lock_timeout`, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ServerTimeouts {
    statement: u128,
    lock: u128,
}

impl ServerTimeouts {
    /// Returns the `SET` commands for a `scope`: `SESSION` or `LOCAL`.
    pub(super) fn commands(self, scope: &str) -> String {
        let ServerTimeouts { statement, lock } = self;
        format!("SET {scope} statement_timeout = {statement}; SET {scope} lock_timeout = {lock}")
    }

    /// Returns whether a request that asks for the timeouts `wanted` may use these ones instead.
    pub(super) fn can_serve(self, wanted: ServerTimeouts, reuse: Reuse) -> bool {
        let fits = self.statement <= wanted.statement && self.lock <= wanted.lock;
        match reuse {
            Reuse::Exact => self == wanted,
            Reuse::Similar => {
                fits && self.lock == wanted.lock && self.statement * 5 >= wanted.statement * 4
            }
            Reuse::Shorter => fits,
        }
    }

    /// Returns whether `error` was caused by a timeout that was shorter than `wanted` allows.
    pub(super) fn expired_early(self, wanted: ServerTimeouts, error: &Error) -> bool {
        match error.code() {
            Some(&SqlState::QUERY_CANCELED) => self.statement < wanted.statement,
            Some(&SqlState::LOCK_NOT_AVAILABLE) => self.lock < wanted.lock,
            _ => false,
        }
    }
}

/// Returns the `SET` commands that apply to every statement.
///
/// The timeouts abort the transaction of a paused or partitioned client. `enable_seqscan = off`
/// ensures that a plan made for a small table stays fast as the table grows. That setting makes an
/// unavoidable scan look so expensive that `jit` would compile it, so `jit` is turned off too.
pub(crate) fn settings(scope: &str) -> String {
    format!(
        "SET {scope} tcp_user_timeout = {MAX_STALL_MILLIS}; \
         SET {scope} idle_in_transaction_session_timeout = {MAX_STALL_MILLIS}; \
         SET {scope} enable_seqscan = off; SET {scope} jit = off"
    )
}

/// Converts a timeout to milliseconds. Returns at least 1, because 0 turns a timeout off.
fn millis(time: Duration) -> u128 {
    time.as_millis().clamp(1, i32::MAX.unsigned_abs().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_release_accepts_much_shorter_timeouts() {
        let wanted = Limits::within(Duration::from_secs(4)).on_server(None);
        for (statement, lock, expected) in [
            (3_000, 100, [true, true, true]),
            (2_400, 100, [false, true, true]),
            (2_399, 100, [false, false, true]),
            (3_000, 99, [false, false, true]),
            (3_001, 100, [false, false, false]),
            (3_000, 101, [false, false, false]),
        ] {
            let session = ServerTimeouts { statement, lock };
            let served = [Reuse::Exact, Reuse::Similar, Reuse::Shorter]
                .map(|reuse| session.can_serve(wanted, reuse));
            assert_eq!(served, expected, "{statement}, {lock}");
        }
    }
}
