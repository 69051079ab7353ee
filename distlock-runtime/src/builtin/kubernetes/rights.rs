//! Checks our RBAC permissions before a lock is acquired.
//!
//! Without this check, a missing permission would go unnoticed until the first renewal or release.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join3;
use http::Method;
use serde_json::{Value, json};

use super::api::{Call, Found, Kubernetes, ROLE, Rights};
use super::connect::{PING, ping, unless_full};
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::store::{Cause, Finding, StoreError};

const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";

/// The RBAC verbs that a holder needs on its Lease. `create` is checked separately, by a ping.
const VERBS: [&str; 3] = ["get", "patch", "delete"];

/// The maximum number of names in [`Rights::Tried`]. The set only grows this large if the Role is
/// extended to more Leases after we first checked our permissions.
const MAX_TRIED: usize = 1_000;

impl Kubernetes {
    /// Checks that our user can either acquire locks, or is meant only to inspect and delete them.
    pub(super) async fn check_user(&self) -> Result<()> {
        let time = self.cluster.target.connect_timeout;
        match unless_full(self.try_to_create(time).await) {
            Ok(()) => self.read_rights(None).await,
            Err(error) if error.is(Cause::Forbidden) => {
                // A user who can renew a Lease is meant to hold locks. For such a user, the missing
                // `create` permission is a mistake in the Role, so report it.
                let rules = self.fetch_rules().await;
                let may_renew = match &rules {
                    Some(rules) => rules.iter().any(|rule| grants(rule, "patch")),
                    None => self.dry_run(Method::PATCH, PING, json!({})).await.is_ok(),
                };
                if may_renew
                    || self
                        .call(&format!("/{PING}"), Call::get(time))
                        .await
                        .is_err()
                {
                    return Err(error);
                }

                *self.rights.lock() = rules.map_or(Rights::Tried(BTreeSet::new()), Rights::Rules);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Creates a Lease as a dry run.
    pub(super) async fn try_to_create(&self, time: Duration) -> Result<Option<Found>> {
        let create = Call::with_body(Method::POST, &ping(), time);
        self.call("?dryRun=All", create).await
    }

    /// Determines our permissions, and fails if a required verb is missing for the Lease `name`. If
    /// `name` is `None`, a permission for any Lease is enough, because a Role may be limited to the
    /// Leases of its keys.
    async fn read_rights(&self, name: Option<&str>) -> Result<()> {
        let rights = match self.fetch_rules().await {
            Some(rules) => Rights::Rules(rules),
            None if self.try_verbs(PING).await.is_ok() => Rights::All,
            None => Rights::Tried(BTreeSet::new()),
        };
        *self.rights.lock() = rights;

        let Some(verb) = self.missing_right(name) else {
            return Ok(());
        };

        let what = name.map_or("Leases".to_owned(), |name| format!("the Lease `{name}`"));
        Err(StoreError::permanent(format!(
            "the Kubernetes user cannot {verb} {what} in namespace `{}`; {ROLE}",
            self.cluster.namespace
        )))
    }

    /// Returns all of our user's RBAC rules. Returns `None` if they are unavailable, because the
    /// cluster may forbid the rules review or use an authorizer that can't list rules, such as a
    /// cloud provider's.
    async fn fetch_rules(&self) -> Option<Vec<Value>> {
        let review = json!({ "spec": { "namespace": self.cluster.namespace } });
        let review = Call::with_body(Method::POST, &review, self.cluster.target.connect_timeout);
        let found = self.call_path(REVIEWS, review).await.ok()??;

        let status = found.object.get("status")?;
        if status.get("incomplete")? != false {
            return None;
        }
        status.get("resourceRules")?.as_array().cloned()
    }

    /// Tries each of [`VERBS`] on the Lease `name`, without changing anything. The Lease doesn't
    /// have to exist, because the server checks permissions first.
    async fn try_verbs(&self, name: &str) -> Result<()> {
        let (path, time) = (format!("/{name}"), self.cluster.target.connect_timeout);
        let answers = try_join3(
            self.call(&path, Call::get(time)),
            self.dry_run(Method::PATCH, name, json!({})),
            self.dry_run(Method::DELETE, name, json!({ "dryRun": ["All"] })),
        );
        answers.await.map(drop)
    }

    async fn dry_run(&self, method: Method, name: &str, body: Value) -> Result<Option<Found>> {
        let call = Call::with_body(method, &body, self.cluster.target.connect_timeout);
        self.call(&format!("/{name}?dryRun=All"), call).await
    }

    /// Returns a finding if our permissions can only be checked for a specific key.
    pub(super) fn unchecked_rights(&self) -> Option<Finding> {
        let found = "the Kubernetes user's permissions can't be listed, so distlock will check \
            them the first time each key is used";
        matches!(*self.rights.lock(), Rights::Tried(_))
            .then(|| Finding::unknown("permissions", found, ROLE))
    }

    /// Fails if we wouldn't be allowed to renew or release the Lease `name`. A Role can't restrict
    /// `create` by name, so creating the Lease would still succeed.
    ///
    /// Before failing, this fetches the rules again in case the Role has changed.
    pub(super) async fn check_rights(&self, name: &str) -> Result<()> {
        if self.missing_right(Some(name)).is_some() {
            boxed(self.read_rights(Some(name))).await?;
        }

        if matches!(&*self.rights.lock(), Rights::Tried(names) if !names.contains(name)) {
            boxed(self.try_verbs(name)).await?;
            if let Rights::Tried(names) = &mut *self.rights.lock() {
                // Forgetting a name is harmless: its dry runs are only repeated.
                if names.len() >= MAX_TRIED {
                    names.clear();
                }
                names.insert(name.to_owned());
            }
        }

        Ok(())
    }

    /// Returns the first verb that the cached rules don't grant. Returns `None` if they grant all
    /// verbs, or if no rules are cached.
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

        let Rights::Rules(rules) = &*self.rights.lock() else {
            return None;
        };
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
