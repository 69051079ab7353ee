//! Detects idempotent functions with the same `name`, which replay each other's results.
//!
//! For example, if a refund function was copied from a charge function, it returns the charge's
//! receipt instead of running.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::base::sync::RwLock;
use crate::call::saved::is_same_source;
use crate::events;
use crate::request::Request;

/// The named functions that have used a lock manager.
///
/// Each entry is keyed by the addresses of two statics: the function's path string and the `Site`
/// that describes its attribute. Both are fixed at compile time, so the map is bounded.
#[derive(Default)]
pub(crate) struct Conflicts(RwLock<BTreeMap<(usize, usize), Function>>);

/// The path of a function, and the `name` that one of its attributes gives it.
struct Function {
    path: &'static str,
    name: Cow<'static, str>,
}

impl Conflicts {
    /// Records the function that is being called. On the function's first call, also logs any
    /// conflicts with other functions.
    pub(super) fn record(&self, request: &Request) {
        let identity = &request.identity;
        let (Some(path), Some(name), Some(site)) =
            (identity.function, &identity.name, request.site)
        else {
            return;
        };

        let id = (path.as_ptr().addr(), std::ptr::from_ref(site).addr());
        if self.0.read().contains_key(&id) {
            return;
        }

        let mut functions = self.0.write();
        let others: Vec<_> = functions
            .values()
            .filter(|other| other.name == *name && !is_same_source(other.path, path))
            .map(|other| other.path)
            .collect();
        functions.insert(
            id,
            Function {
                path,
                name: name.clone(),
            },
        );

        // The application's logger must not run while `functions` is locked.
        drop(functions);
        for other in others {
            events::shared_name(name, [path, other]);
        }
    }
}
