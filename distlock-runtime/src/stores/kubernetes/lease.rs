//! A Lease as a node, and a node as a Lease.

use std::fmt::Write;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::store::StoreError;
use crate::stores::coordination::{Entry, Node, Reply, State, View};

/// Marks the Leases that distlock has created. It deletes no others.
pub(super) const LABEL: &str = "app.kubernetes.io/managed-by";

/// The server's times have whole seconds, and the clocks of several servers may differ.
const CLOCK_MARGIN: Duration = Duration::from_secs(5);

/// A key that Kubernetes accepts is the Lease's name, so that other clients find it.
pub(super) fn name(key: &str) -> String {
    if is_name(key) && !key.starts_with("distlock-") {
        return key.to_owned();
    }
    Sha256::digest(key).iter().fold("distlock-".to_owned(), |mut name, byte| {
        let _ = write!(name, "{byte:02x}");
        name
    })
}

/// Whether a text is a DNS subdomain by RFC 1123.
pub(super) fn is_name(text: &str) -> bool {
    let is_label = |label: &str| {
        let has_plain_ends = !label.is_empty() && !label.starts_with('-') && !label.ends_with('-');
        has_plain_ends && label.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

/// The fields of a held Lease. With a `version`, it is a patch that applies only to that one.
pub(super) fn held(key: &str, entry: &Entry, version: Option<i64>, is_new_holder: bool) -> Value {
    // client-go compares these times to the second, and can miss a renewal. No decision of distlock depends on them.
    let (now, seconds) =
        (humantime::format_rfc3339_micros(SystemTime::now()).to_string(), entry.ttl.as_millis().div_ceil(1_000) + 1);
    let mut spec = json!({ "holderIdentity": identity(entry), "leaseDurationSeconds": seconds, "renewTime": now });
    if let Some(spec) = spec.as_object_mut().filter(|_| is_new_holder) {
        spec.insert("acquireTime".to_owned(), now.into());
    }
    let annotations = json!({ "distlock/key": key, "distlock/entry": entry.encode() });
    let metadata = match version {
        Some(version) => json!({ "resourceVersion": version.to_string(), "annotations": annotations }),
        None => json!({ "name": name(key), "labels": { LABEL: "distlock" }, "annotations": annotations }),
    };
    json!({ "metadata": metadata, "spec": spec })
}

/// A patch that frees a Lease as client-go does.
pub(super) fn freed(version: i64) -> Value {
    let metadata = json!({ "resourceVersion": version.to_string(), "annotations": { "distlock/key": null, "distlock/entry": null } });
    json!({ "metadata": metadata, "spec": { "holderIdentity": "", "leaseDurationSeconds": 1 } })
}

fn identity(entry: &Entry) -> String {
    format!("{}_{}", entry.owner, entry.stored_token())
}

pub(super) fn version(lease: &Value) -> Reply<i64> {
    let version = lease.pointer("/metadata/resourceVersion").and_then(|version| version.as_str()?.parse().ok());
    version
        .ok_or_else(|| StoreError::unanswered("Kubernetes answered with a Lease whose `resourceVersion` is no number"))
}

/// `date` is the server's time of the answer.
pub(super) fn view(lease: &Value, date: Option<SystemTime>) -> Reply<View> {
    let (version, text) = (version(lease)?, |path| lease.pointer(path).and_then(Value::as_str).unwrap_or_default());
    let holder = text("/spec/holderIdentity");
    if holder.is_empty() {
        return Ok(View { container: Some(version), ..View::default() });
    }
    // Another client that takes the Lease over leaves our annotation.
    let ours = Entry::decode(text("/metadata/annotations/distlock~1entry").as_bytes())
        .filter(|entry| identity(entry) == holder);
    let entry = ours.unwrap_or_else(|| match lease.pointer("/spec/leaseDurationSeconds").and_then(Value::as_u64) {
        Some(seconds) => {
            let [since, written] = ["/spec/acquireTime", "/spec/renewTime"].map(|path| millis(text(path)).unwrap_or(0));
            Entry { state: State::Holds, ttl: Duration::from_secs(seconds), since, written, ..Entry::foreign(holder) }
        }
        None => Entry::foreign(holder),
    });
    let mut uid = DefaultHasher::new();
    text("/metadata/uid").hash(&mut uid);
    let node = Node::new(text("/metadata/name").to_owned(), entry, uid.finish().cast_signed(), version);
    let owns_container = text("/metadata/labels/app.kubernetes.io~1managed-by") == "distlock";
    let node = Node { age: age(lease, date).unwrap_or_default(), owns_container, ..node };
    Ok(View { nodes: vec![node], result: None, container: Some(version) })
}

fn millis(time: &str) -> Option<u64> {
    humantime::parse_rfc3339(time).ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}

/// Returns `None` if no key has this Lease.
pub(super) fn key(lease: &Value) -> Option<&str> {
    let text = |path| lease.pointer(path).and_then(Value::as_str);
    let own = text("/metadata/name")?;
    [text("/metadata/annotations/distlock~1key"), Some(own)].into_iter().flatten().find(|key| name(key) == own)
}

/// Nothing expires in Kubernetes, and a new process has observed nothing. The server notes the time of each write, unlike `renewTime`,
/// which is by the holder's clock.
fn age(lease: &Value, date: Option<SystemTime>) -> Option<Duration> {
    let writes = lease.pointer("/metadata/managedFields")?.as_array()?.iter();
    let times: Option<Vec<_>> =
        writes.map(|write| humantime::parse_rfc3339(write.get("time")?.as_str()?).ok()).collect();
    date?.duration_since(times?.into_iter().max()?).ok()?.checked_sub(CLOCK_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Lock;

    #[test]
    fn only_a_dns_name_is_kept() {
        for key in ["job", "a.b-1", &"a".repeat(253)] {
            assert_eq!(name(key), key);
        }
        for key in ["order:1", "A", "-a", "a..b", "a-.b", "../a", "distlock-tokens", &"a".repeat(254)] {
            assert!(name(key).len() == 73 && is_name(&name(key)), "{key}");
        }
        assert_eq!(name("A"), "distlock-559aead08264d5795d3909718cdd05abd49572e84fe55590eef31a88a08fdffd");
    }

    #[test]
    fn another_holder_has_its_own_duration_and_the_servers_age() {
        let mut lease = held("k", &Entry::holding(&Lock::new("k", "t", Duration::from_millis(1_500))), Some(7), true);
        let entry = |lease: &Value| view(lease, None).unwrap().nodes[0].entry.clone();
        assert_eq!((entry(&lease).token, entry(&lease).ttl), ("t".to_owned(), Duration::from_millis(1_500)));
        lease["spec"]["holderIdentity"] = "scheduler".into();
        assert_eq!((entry(&lease).token, entry(&lease).ttl), (String::new(), Duration::from_secs(3)));
        lease["metadata"]["managedFields"] =
            json!([{ "time": "1970-01-01T00:00:10Z" }, { "time": "1970-01-01T00:00:01Z" }]);
        let at = |seconds| age(&lease, Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)));
        assert_eq!([at(9), at(14), at(17)], [None, None, Some(Duration::from_secs(2))]);
    }
}
