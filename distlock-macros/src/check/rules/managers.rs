//! Finds a result that would be saved with the default lock manager, although a lower attribute
//! uses another one. The runtime rejects the opposite order, but can't see a lock that comes later.

use syn::spanned::Spanned;

use super::{Subject, Violation};

const MESSAGE: &str = "an attribute above this one saves its result with the default lock manager \
    instead, so two tenants could share one result. Set `manager` on that attribute too. If the \
    function is already deployed, earlier results are only found with the default lock manager. If \
    the result belongs there";

pub(super) fn missing(Subject { spec, top, .. }: Subject<'_>) -> Vec<Violation> {
    if spec.manager.is_some() {
        return Vec::new();
    }

    let mut lower = top.all().skip_while(|it| !std::ptr::eq(*it, spec));
    let manager = lower.find_map(|it| it.manager.as_ref());
    Vec::from_iter(manager.map(|it| Violation::at(it.span(), MESSAGE)))
}
