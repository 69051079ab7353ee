//! Checks the Role at the start. A missing right would otherwise show only at the first renewal or release.

use http::Method;
use serde_json::{Value, json};

use super::api::{Api, Call, ROLE};
use crate::store::StoreError;
use crate::stores::coordination::Reply;

const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";

/// A Role may be limited to the Leases of its keys, which aren't known yet. So a right to any Lease counts.
pub(super) async fn check(api: &Api) -> Reply<()> {
    let review = json!({ "spec": { "namespace": api.namespace } });
    let found = api.call_path(REVIEWS, Call::with_body(Method::POST, &review, api.target.connect_timeout)).await;
    // A cluster may forbid the question, or have an authorizer that lists no rules.
    let Ok(Some(found)) = found else { return Ok(()) };
    let status = found.object.get("status").filter(|status| status.get("incomplete") == Some(&Value::Bool(false)));
    let Some(rules) = status.and_then(|status| status.get("resourceRules")?.as_array()) else { return Ok(()) };
    match ["get", "patch", "delete"].into_iter().find(|verb| !rules.iter().any(|rule| grants(rule, verb))) {
        Some(verb) => {
            Err(StoreError::permanent(format!("our user cannot {verb} Leases in `{}`; {ROLE}", api.namespace)))
        }
        None => Ok(()),
    }
}

fn grants(rule: &Value, verb: &str) -> bool {
    [("apiGroups", "coordination.k8s.io"), ("resources", "leases"), ("verbs", verb)].into_iter().all(
        |(list, wanted)| {
            rule.get(list).and_then(Value::as_array).into_iter().flatten().any(|name| name == wanted || name == "*")
        },
    )
}
