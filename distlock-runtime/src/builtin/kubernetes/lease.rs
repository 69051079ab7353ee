//! Converts between Leases and nodes.
//!
//! This module builds the JSON bodies of our writes, and turns a Lease into a view.
//!
//! The `spec` contains the fields that client-go's leader election reads, so distlock and client-go
//! exclude each other. distlock stores its own data in annotations: the key, the entry, and the
//! result with its expiry.

use std::fmt::Write;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::api::Found;
use crate::builtin::Result;
use crate::builtin::coordination::{Container, Entry, EntryState, Node, View};
use crate::store::{Save, StoreError};

/// The label on the Leases that distlock creates. distlock never deletes a Lease without this
/// label.
pub(super) const LABEL: &str = "app.kubernetes.io/managed-by";

/// The safety margin that is subtracted from a Lease's age, because the server reports times in
/// whole seconds, and the clocks of different servers may disagree.
const CLOCK_MARGIN: Duration = Duration::from_secs(5);

/// The ttl that we assume if another client holds a Lease without specifying a duration. By
/// contrast, client-go would take over such a Lease immediately.
const UNSTATED_DURATION: Duration = Duration::from_secs(10);

/// Returns the name of a key's Lease. A valid name is used as it is, so that other clients find the
/// Lease. Other keys, and those that begin with `distlock-`, are hashed.
pub(super) fn name(key: &str) -> String {
    if is_name(key) && !key.starts_with("distlock-") {
        return key.to_owned();
    }

    let mut name = "distlock-".to_owned();
    for byte in Sha256::digest(key) {
        let _ = write!(name, "{byte:02x}");
    }
    name
}

/// Returns `true` if `text` is a DNS subdomain by RFC 1123.
pub(super) fn is_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

/// Returns a new Lease that `entry` holds.
pub(super) fn created(key: &str, entry: &Entry) -> Value {
    let metadata = json!({
        "name": name(key), "labels": { LABEL: "distlock" }, "annotations": annotations(key, entry)
    });
    json!({ "metadata": metadata, "spec": spec(entry, Some(0)) })
}

/// Returns a new Lease that has no holder and is used only to store a result.
pub(super) fn created_free(key: &str) -> Value {
    let annotations = json!({ "distlock/key": key });
    let metadata =
        json!({ "name": name(key), "labels": { LABEL: "distlock" }, "annotations": annotations });
    json!({ "metadata": metadata, "spec": { "holderIdentity": "", "leaseDurationSeconds": 1 } })
}

/// Returns a patch that makes `entry` the holder, if the Lease is still at `version`. `transitions`
/// is the new `leaseTransitions` count for an acquisition, or `None` for a renewal.
pub(super) fn held(key: &str, entry: &Entry, version: &str, transitions: Option<u64>) -> Value {
    let metadata = json!({ "resourceVersion": version, "annotations": annotations(key, entry) });
    json!({ "metadata": metadata, "spec": spec(entry, transitions) })
}

/// Returns a patch that frees a Lease in the same way as client-go. It preserves the key
/// annotation, so that a listing can show which key a saved result belongs to.
pub(super) fn freed(version: &str) -> Value {
    let metadata = json!({ "resourceVersion": version, "annotations": { "distlock/entry": null } });
    json!({ "metadata": metadata, "spec": { "holderIdentity": "", "leaseDurationSeconds": 1 } })
}

/// Adds a result to a patch. The result's expiry is measured from `now`, and the Lease is retained
/// until the result expires.
pub(super) fn saving(mut patch: Value, save: Option<Save<'_>>, now: SystemTime) -> Value {
    if let Some(save) = save
        && let Some(Value::Object(annotations)) = patch.pointer_mut("/metadata/annotations")
    {
        let expires = humantime::format_rfc3339_millis(now + save.keep);
        annotations.insert("distlock/result".to_owned(), save.result.into());
        annotations.insert("distlock/expires".to_owned(), expires.to_string().into());
    }
    patch
}

/// Returns the options for a deletion that applies only at `version`.
pub(super) fn unchanged(version: &str) -> Value {
    json!({ "preconditions": { "resourceVersion": version } })
}

/// Returns a patch that removes the result. Its expiry stays, so that the cleanup still deletes the
/// Lease.
pub(super) fn without_result(version: &str) -> Value {
    let annotations = json!({ "distlock/result": null });
    json!({ "metadata": { "resourceVersion": version, "annotations": annotations } })
}

fn annotations(key: &str, entry: &Entry) -> Value {
    json!({ "distlock/key": key, "distlock/entry": entry.encode() })
}

fn spec(entry: &Entry, transitions: Option<u64>) -> Value {
    let now = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
    // Add a second to the duration. client-go compares times in whole seconds, so it can miss a
    // renewal and consider the Lease expired too early.
    let seconds = entry.ttl.as_millis().div_ceil(1_000) + 1;
    let mut spec = json!({
        "holderIdentity": identity(entry), "leaseDurationSeconds": seconds, "renewTime": now
    });

    if let Some(transitions) = transitions
        && let Value::Object(spec) = &mut spec
    {
        spec.insert("acquireTime".to_owned(), now.into());
        // Wrap the count around, because `leaseTransitions` is a signed 32-bit number.
        spec.insert(
            "leaseTransitions".to_owned(),
            (transitions % (1 << 31)).into(),
        );
    }
    spec
}

/// Returns the `holderIdentity` of an entry.
fn identity(entry: &Entry) -> String {
    format!("{}_{}", entry.owner, entry.stored_token())
}

impl Found {
    /// Returns the `resourceVersion` as a string, because Kubernetes doesn't guarantee that it is a
    /// 64-bit number.
    pub(super) fn version(&self) -> Result<String> {
        match self.text("/metadata/resourceVersion") {
            None | Some("") => Err(StoreError::unanswered(
                "Kubernetes returned a Lease without a `resourceVersion`",
            )),
            Some(version) => Ok(version.to_owned()),
        }
    }

    /// Converts the Lease to a view, without its result. A free Lease has no node.
    pub(super) fn view(&self) -> Result<View> {
        let text = |path| self.text(path).unwrap_or_default();
        let number = |path| self.object.pointer(path).and_then(Value::as_u64);

        let version = self.version()?;
        let transitions = number("/spec/leaseTransitions").unwrap_or(0);
        let container = Some(Container {
            version: version.clone(),
            transitions,
        });

        let holder = text("/spec/holderIdentity");
        if holder.is_empty() {
            return Ok(View {
                container,
                ..View::default()
            });
        }

        // Use our annotation only if it matches the holder, because another client that takes over
        // the Lease leaves the annotation in place.
        let ours = Entry::decode(self.annotation("entry").unwrap_or_default().as_bytes())
            .filter(|entry| identity(entry) == holder);
        // Another client's Lease has a duration and can expire, so use `Holds` rather than
        // `Foreign`, which is never evicted.
        let entry = ours.unwrap_or_else(|| {
            let ttl =
                number("/spec/leaseDurationSeconds").map_or(UNSTATED_DURATION, Duration::from_secs);
            Entry {
                state: EntryState::Holds,
                ttl,
                since: millis(text("/spec/acquireTime")).unwrap_or(0),
                written: millis(text("/spec/renewTime")).unwrap_or(0),
                ..Entry::foreign(holder)
            }
        });

        let mut uid = DefaultHasher::new();
        text("/metadata/uid").hash(&mut uid);
        let node = Node {
            revision: version.parse().ok(),
            version,
            age: self.age().unwrap_or_default(),
            // A Lease with a result must be freed by a patch, because deleting it would lose the
            // result.
            owns_container: self.may_be_deleted() && self.result().is_none(),
            ..Node::new(
                text("/metadata/name").to_owned(),
                entry,
                uid.finish().cast_signed(),
                0,
            )
        };

        Ok(View {
            nodes: vec![node],
            result: None,
            container,
        })
    }

    /// Returns whether distlock created the Lease and can delete it. A Lease with a finalizer is
    /// excluded, because it would remain after a deletion, along with its holder and result.
    pub(super) fn may_be_deleted(&self) -> bool {
        self.text("/metadata/labels/app.kubernetes.io~1managed-by") == Some("distlock")
            && self.object.pointer("/metadata/finalizers/0").is_none()
    }

    /// Returns when the Lease's result expires.
    pub(super) fn expires(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.annotation("expires")?).ok()
    }

    /// Returns the saved result, unless it has expired by both our clock and the server's.
    pub(super) fn result(&self) -> Option<&str> {
        let has_expired = self
            .expires()
            .zip(self.date)
            .is_some_and(|(expires, date)| expires < date.min(SystemTime::now()));
        if has_expired {
            return None;
        }

        self.annotation("result")
    }

    /// Returns the key that maps to this Lease's name, or `None` if there is none.
    pub(super) fn key(&self) -> Option<&str> {
        let own = self.text("/metadata/name")?;
        [self.annotation("key"), Some(own)]
            .into_iter()
            .flatten()
            .find(|key| name(key) == own)
    }

    /// Returns a lower bound on the time since the Lease was last written.
    ///
    /// Kubernetes never expires a Lease, and a new process hasn't observed any renewals, so this
    /// has to use wall clocks. It doesn't trust any one clock on its own. The start is the later of
    /// two times: the server's record of the last write, which servers before 1.25 don't update,
    /// and the holder's `renewTime`. The end is the earlier of our time and the reply's `Date`,
    /// which a proxy may have replaced.
    fn age(&self) -> Option<Duration> {
        let now = self.date?.min(SystemTime::now());

        let writes = self
            .object
            .pointer("/metadata/managedFields")?
            .as_array()
            .filter(|writes| !writes.is_empty())?;
        let times = writes
            .iter()
            .map(|write| write.get("time"))
            .chain([self.object.pointer("/spec/renewTime")]);
        let times: Option<Vec<_>> = times
            .map(|time| humantime::parse_rfc3339(time?.as_str()?).ok())
            .collect();

        now.duration_since(times?.into_iter().max()?)
            .ok()?
            .checked_sub(CLOCK_MARGIN)
    }
}

/// Parses an RFC 3339 time into milliseconds since 1970.
fn millis(time: &str) -> Option<u64> {
    humantime::parse_rfc3339(time)
        .ok()?
        .duration_since(SystemTime::UNIX_EPOCH)
        .ok()?
        .as_millis()
        .try_into()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Lock;

    #[test]
    fn keys_are_hashed_unless_they_are_valid_dns_names() {
        for key in ["job", "a.b-1", &"a".repeat(253)] {
            assert_eq!(name(key), key);
        }
        for key in [
            "order:1",
            "A",
            "-a",
            "a..b",
            "a-.b",
            "../a",
            "distlock-tokens",
            &"a".repeat(254),
        ] {
            assert!(name(key).len() == 73 && is_name(&name(key)), "{key}");
        }
        assert_eq!(
            name("A"),
            "distlock-559aead08264d5795d3909718cdd05abd49572e84fe55590eef31a88a08fdffd"
        );
    }

    fn lease() -> Value {
        held(
            "k",
            &Entry::holding(&Lock::new("k", "t", Duration::from_millis(1_500))),
            "7",
            Some(0),
        )
    }

    fn node(lease: &Value, date: Option<SystemTime>) -> Node {
        Found {
            object: lease.clone(),
            date,
        }
        .view()
        .unwrap()
        .nodes
        .remove(0)
    }

    #[test]
    fn a_foreign_holder_uses_the_duration_in_the_lease_spec() {
        let mut lease = lease();
        let entry = |lease: &Value| (node(lease, None).entry.token, node(lease, None).entry.ttl);
        assert_eq!(
            entry(&lease),
            ("t".to_owned(), Duration::from_millis(1_500))
        );
        lease["spec"]["holderIdentity"] = "scheduler".into();
        assert_eq!(entry(&lease), (String::new(), Duration::from_secs(3)));
    }

    #[test]
    fn a_lease_only_ages_if_all_clocks_agree() {
        let now = SystemTime::now();
        let ago =
            |seconds| humantime::format_rfc3339(now - Duration::from_secs(seconds)).to_string();
        for (written, renewed, date_ahead, expected) in [
            (60, 60, 0, 55),
            (60, 1, 0, 0),
            (1, 60, 0, 0),
            (1, 1, 600, 0),
        ] {
            let mut lease = lease();
            lease["metadata"]["managedFields"] =
                json!([{ "time": ago(written) }, { "time": ago(900) }]);
            lease["spec"]["renewTime"] = ago(renewed).into();
            let age = node(&lease, Some(now + Duration::from_secs(date_ahead))).age;
            assert_eq!(age.as_secs(), expected, "{written} {renewed} {date_ahead}");
        }
    }

    #[test]
    fn a_resource_version_is_treated_as_an_opaque_string() {
        for version in ["340282366920938463463374607431768211455", "opaque"] {
            let mut lease = lease();
            lease["metadata"]["resourceVersion"] = version.into();
            let node = node(&lease, None);
            assert_eq!((node.version.as_str(), node.revision), (version, None));
        }
    }
}
