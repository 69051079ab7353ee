//! What keeps a statement from outliving its request on the server.
//!
//! A backend doesn't notice that its client has gone while it waits for a row, a standby or the
//! network. Without these limits, each retry would add one more such backend, with the rows that it
//! has locked.

use std::time::Duration;

/// For how long a statement waits for a row or a table. It keeps its other rows meanwhile, so it
/// soon gives up, and is repeated.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// The same while a batch is split. Each part may be blocked, and the other callers wait for them
/// all. It still outlasts a flush.
pub(super) const SPLIT_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// The same for a renewal. It outlasts the other statements, which may have its row.
pub(super) const RENEWAL_LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// After this many milliseconds, the server ends a transaction whose client neither reads nor goes
/// on.
const MAX_STALL_MILLIS: u32 = 5_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Limits {
    /// How long the client waits for the answer.
    pub(super) time: Duration,
    pub(super) lock_timeout: Duration,
}

impl Limits {
    pub(super) fn within(time: Duration) -> Limits {
        Limits {
            time,
            lock_timeout: LOCK_TIMEOUT,
        }
    }

    /// The commands that set these limits for a `scope`: `SESSION` or `LOCAL`. A lower
    /// `statement_timeout` of the user stays.
    pub(super) fn commands(self, scope: &str, user_max: Option<Duration>) -> String {
        let statement = millis((self.time * 3 / 4).min(user_max.unwrap_or(Duration::MAX)));
        let lock = millis(self.lock_timeout.min(self.time / 2));
        format!("SET {scope} statement_timeout = {statement}; SET {scope} lock_timeout = {lock}")
    }
}

/// The settings of every statement. The timeouts end the transaction of a paused or partitioned
/// client. With `enable_seqscan = off`, a plan that was made for a small table stays quick when
/// that grows. A scan that can't be avoided then seems so costly that `jit` would compile it.
pub(super) fn settings(scope: &str) -> String {
    format!(
        "SET {scope} tcp_user_timeout = {MAX_STALL_MILLIS}; \
         SET {scope} idle_in_transaction_session_timeout = {MAX_STALL_MILLIS}; \
         SET {scope} enable_seqscan = off; SET {scope} jit = off"
    )
}

/// 0 would mean no limit.
fn millis(time: Duration) -> u128 {
    time.as_millis().clamp(1, i32::MAX.unsigned_abs().into())
}
