//! Checks our RBAC rights before a lock is acquired. A missing right would otherwise show only at
//! the first renewal or release.

use http::Method;
use serde_json::{Value, json};

use super::api::{Call, Kubernetes, ROLE};
use crate::store::StoreError;
use crate::stores::Result;

const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";

/// The verbs that a holder needs on its Lease. `ping` checks `create`.
const VERBS: [&str; 3] = ["get", "patch", "delete"];

impl Kubernetes {
    /// Fetches our rules from the server, and fails if they lack a verb for the Lease `name`.
    /// Without a name, a right to any Lease counts, because a Role may be limited to the Leases of
    /// its keys.
    pub(super) async fn read_rights(&self, name: Option<&str>) -> Result<()> {
        let review = json!({ "spec": { "namespace": self.cluster.namespace } });
        let found = self
            .call_path(
                REVIEWS,
                Call::with_body(Method::POST, &review, self.cluster.target.connect_timeout),
            )
            .await;
        // A cluster may forbid the review, or have an authorizer that lists no rules. Then the
        // rules are unknown, and nothing is refused.
        *self.rules.lock() = found.ok().flatten().and_then(|found| {
            let status = found.object.get("status")?;
            if status.get("incomplete")? != false {
                return None;
            }
            status.get("resourceRules")?.as_array().cloned()
        });
        let Some(verb) = self.missing_right(name) else {
            return Ok(());
        };
        let what = name.map_or("Leases".to_owned(), |name| format!("the Lease `{name}`"));
        Err(StoreError::permanent(format!(
            "our user cannot {verb} {what} in `{}`; {ROLE}",
            self.cluster.namespace
        )))
    }

    /// Fails if we couldn't renew or release the Lease `name`. No Role can limit `create` by name,
    /// so creating the Lease would succeed.
    ///
    /// Before it fails, this fetches the rules again, because the Role may have changed.
    pub(super) async fn check_rights(&self, name: &str) -> Result<()> {
        if self.missing_right(Some(name)).is_some() {
            Box::pin(self.read_rights(Some(name))).await
        } else {
            Ok(())
        }
    }

    /// Returns the first verb that the cached rules don't grant. `None` also if they are unknown.
    fn missing_right(&self, name: Option<&str>) -> Option<&'static str> {
        let covers = |rule: &Value| {
            let names = rule
                .get("resourceNames")
                .and_then(Value::as_array)
                .filter(|names| !names.is_empty());
            names
                .zip(name)
                .is_none_or(|(names, name)| names.iter().any(|known| known == name))
        };
        let rules = self.rules.lock();
        let rules = rules.as_ref()?;
        VERBS
            .into_iter()
            .find(|verb| !rules.iter().any(|rule| grants(rule, verb) && covers(rule)))
    }
}

/// Returns `true` if a rule grants `verb` on Leases, whatever their names.
fn grants(rule: &Value, verb: &str) -> bool {
    [
        ("apiGroups", "coordination.k8s.io"),
        ("resources", "leases"),
        ("verbs", verb),
    ]
    .into_iter()
    .all(|(list, wanted)| {
        rule.get(list)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .any(|name| name == wanted || name == "*")
    })
}
