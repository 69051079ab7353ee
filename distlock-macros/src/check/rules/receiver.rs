//! Finds a `self` that describes the work, but isn't compared before a result is replayed.
//!
//! `self` is usually a service, and its type doesn't tell us otherwise. We therefore look at how
//! the key and the body use it.

use syn::Receiver;

use super::{Subject, Violation};
use crate::syntax::usage::{self, Use};
use crate::syntax::{naming, types};

/// Fields that a service is unlikely to have. A field such as `fee_cents` may be a setting.
const OF_REQUESTS: &[&str] = &["amount", "amount_cents", "cents", "quantity"];

const MESSAGE: &str = "`self` isn't compared between calls, so a call with different data in \
    `self`, such as another amount, would receive the first call's result. List the fields and the \
    parameters that describe the work, as in `fingerprint = (self.amount, currency)`. If the \
    function is already deployed, retries of earlier calls then fail with `DifferentRequest` until \
    their results expire. If the key and the parameters determine the work, add `self` to \
    `skip(..)`. Alternatively";

pub(super) fn ignored(subject: Subject<'_>) -> Vec<Violation> {
    let Subject { function, spec, .. } = subject;
    let Some(receiver) = function.sig.receiver() else {
        return Vec::new();
    };

    let is_stated = spec.compared().contains("self") || spec.compares_nothing();
    let is_skipped = spec.skipped.iter().any(|name| name == "self");
    if is_stated || is_skipped || !describes_work(subject, receiver) {
        return Vec::new();
    }

    vec![Violation::at(receiver.self_token.span, MESSAGE)]
}

fn describes_work(subject: Subject<'_>, receiver: &Receiver) -> bool {
    let Subject { function, spec, .. } = subject;
    let in_key = usage::of("self", spec.keys.tokens());
    let is_in_key = |name: &str| in_key.iter().any(|it| it.member() == Some(name));

    let mut in_body = usage::of_receiver(&function.body);
    in_body.retain(|it| !it.member().is_some_and(is_in_key));
    let data: Vec<_> = in_body.iter().filter_map(Use::data).collect();
    let is_passed_on = in_body.contains(&Use::Whole);

    // If no parameter identifies the work, `self` does, and so its methods may read any of its data.
    let mentions = spec.keys.mentions();
    let has_parameter = function.names().iter().any(|name| mentions.contains(name));
    if mentions.contains("self") && !has_parameter {
        let has_amount = data.iter().any(|field| naming::is_amount(field));
        if in_key.is_empty() || in_key.contains(&Use::Whole) {
            return has_amount;
        }

        // An entity's own ID determines fields such as a user's name.
        let has_other_data = !data.is_empty() && !is_in_key("id");
        let calls_method = in_body.iter().any(|it| matches!(it, Use::Method(_)));
        return has_amount || has_other_data || is_passed_on || calls_method;
    }

    // A method that consumes `self` belongs to a request, or to a service that is cheap to clone.
    if !types::is_by_reference(receiver) && !types::is_reference_counted(receiver) {
        return !data.is_empty() || is_passed_on;
    }

    data.iter().any(|field| OF_REQUESTS.contains(field))
}
