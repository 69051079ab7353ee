//! The audit log for `LockManager::revoke`.

use tracing::info;

use super::ShownKeys;
use crate::store::Holder;
use crate::types::key::Key;

/// Logs each revoked holder. This runs in the process that revoked the lock.
pub(crate) fn revoked(shown: ShownKeys, key: &Key, holders: &[Holder]) {
    for Holder { owner, token, .. } in holders {
        info!(
            target: "distlock",
            key = &*shown.in_event(key.as_str()),
            token,
            holder = owner,
            "lock revoked"
        );
    }
}
