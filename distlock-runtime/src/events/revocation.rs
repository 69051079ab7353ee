use tracing::info;

use super::ShownKeys;
use crate::key::Key;
use crate::store::Holder;

/// Leaves a trace in the process that has revoked a lock.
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
