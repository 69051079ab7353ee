//! Detects idempotent functions that undermine each other's protection.
//!
//! - Functions with the same `name` replay each other's results. For example, if a refund function
//!   was copied from a charge function, it returns the charge's receipt instead of running.
//! - A function that doesn't write marks doesn't notice when another function has put one of their
//!   shared keys in doubt.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::base::sync::RwLock;
use crate::call::saved::is_same_source;
use crate::events;
use crate::request::Request;

/// The idempotent functions that have used a lock manager.
///
/// Each entry is keyed by the addresses of two statics: the function's path string and the `Site`
/// that describes its attribute. Both are fixed at compile time, so the map is bounded.
#[derive(Default)]
pub(crate) struct Conflicts(RwLock<BTreeMap<(usize, usize), Function>>);

/// One attribute on an idempotent function.
#[derive(Clone)]
struct Function {
    path: &'static str,
    name: Option<Cow<'static, str>>,
    /// The template of the key that the result is saved under.
    class: &'static str,
    has_marks: bool,
}

impl Conflicts {
    /// Records the function that is being called. On the function's first call, also logs any
    /// conflicts with other functions.
    pub(super) fn record(&self, request: &Request) {
        let (Some(path), Some(site)) = (request.identity.function, request.site) else {
            return;
        };

        let id = (path.as_ptr().addr(), std::ptr::from_ref(site).addr());
        if self.0.read().contains_key(&id) {
            return;
        }

        let new = Function {
            path,
            name: request.identity.name.clone(),
            class: site.class(&request.keys, request.keys.given_first()),
            has_marks: request.settings.at_most_once,
        };

        let mut functions = self.0.write();
        functions.insert(id, new.clone());
        let others: Vec<_> = functions.values().cloned().collect();
        // The application's logger must not run while `functions` is locked.
        drop(functions);

        for other in others
            .iter()
            .filter(|other| !is_same_source(other.path, path))
        {
            new.report_conflicts_with(other);
        }
    }
}

impl Function {
    fn report_conflicts_with(&self, other: &Function) {
        if let Some(name) = &self.name
            && self.name == other.name
        {
            events::shared_name(name, [self.path, other.path]);
        }

        if self.class == other.class {
            match (self.has_marks, other.has_marks) {
                (true, false) => events::ignored_marks(self.class, self.path, other.path),
                (false, true) => events::ignored_marks(self.class, other.path, self.path),
                _ => {}
            }
        }
    }
}
