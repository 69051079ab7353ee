//! Formats locks and in-doubt keys as JSON.
//!
//! Scripts rely on these field names, so fields may be added but never renamed or removed.

use distlock::{Doubt, Holder, LockMode, LockStatus, Waiter};
use serde_json::{Value, json};

use crate::output::timestamp;

pub(crate) fn status(status: &LockStatus) -> Value {
    json!({
        "key": status.key,
        "holders": status.holders.iter().map(holder).collect::<Value>(),
        "waiters": status.waiters.iter().map(waiter).collect::<Value>(),
        "result": status.result.map(|result| json!({ "expires": timestamp(result.expires) })),
    })
}

pub(crate) fn doubt(doubt: &Doubt) -> Value {
    json!({
        "key": doubt.key,
        "owner": doubt.owner,
        "since": timestamp(Some(doubt.since)),
        "ended": timestamp(doubt.ended),
        "error": doubt.error,
        "token": doubt.token,
        "name": doubt.name,
        "expires": timestamp(doubt.expires),
    })
}

pub(super) fn holder(holder: &Holder) -> Value {
    let (mode, permits) = mode(holder.mode);
    json!({
        "owner": holder.owner,
        "token": holder.token,
        "mode": mode,
        "permits": permits,
        "since": timestamp(holder.since),
        "remaining_ms": holder.remaining.and_then(|left| u64::try_from(left.as_millis()).ok()),
        "revoked": holder.is_revoked,
        "kept_by_transaction": holder.is_kept_by_transaction,
    })
}

fn waiter(waiter: &Waiter) -> Value {
    let (mode, permits) = mode(waiter.mode);
    json!({ "owner": waiter.owner, "mode": mode, "permits": permits })
}

/// Returns the mode's name and, for a semaphore, its number of permits.
pub(super) fn mode(mode: LockMode) -> (&'static str, Option<u32>) {
    match mode {
        LockMode::Exclusive => ("exclusive", None),
        LockMode::Read => ("read", None),
        LockMode::Permits(permits) => ("permit", Some(permits)),
        _ => ("unknown", None),
    }
}
