//! Nodes as requests for Leases.

use std::fmt;
use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::time::sleep;
use tracing::debug;

use super::api::{Api, Found};
use super::lease;
use crate::clock::Time;
use crate::store::{Finding, Lock, LockMode, Unsupported};
use crate::stores::coordination::{Base, Entry, First, Listed, Node, Reply, Service, State, View};

/// The Lease that has the base of the fencing tokens. No key has this name.
const TOKENS: &str = "distlock-tokens";

const MAINTENANCE: Duration = Duration::from_secs(600);

pub(super) struct Kubernetes(pub(super) Api);

impl Kubernetes {
    /// A patch never creates a Lease. A PUT would bring a deleted one back.
    async fn write(&self, name: Option<&str>, body: Value, time: Duration) -> Reply<Option<View>> {
        let (method, rest) = name.map_or((Method::POST, String::new()), |name| (Method::PATCH, format!("/{name}")));
        self.0.call(method, &rest, Some(body), time).await?.as_ref().map(view).transpose()
    }

    /// Deletes the Leases that crashed holders have left.
    async fn delete_expired(&self, time: Duration) -> Reply<()> {
        let (lock, mut next) = (Lock { timeout: time, ..Lock::new("", "", Duration::ZERO) }, Some(String::new()));
        while let Some(cursor) = next {
            let leases;
            (leases, next) = self.page(&format!("{}%3Ddistlock", lease::LABEL), &cursor, time).await?;
            for node in leases.into_iter().filter_map(|listed| listed.view).flat_map(|view| view.nodes) {
                if node.entry.state == State::Holds && node.age > node.entry.ttl {
                    self.remove(&lock, &node).await?;
                }
            }
        }
        Ok(())
    }

    async fn page(&self, selector: &str, cursor: &str, time: Duration) -> Reply<(Vec<Listed>, Option<String>)> {
        let query =
            format!("?limit=500&labelSelector={selector}&continue={}", utf8_percent_encode(cursor, NON_ALPHANUMERIC));
        let Some(Found { object, date }) = self.0.call(Method::GET, &query, None, time).await? else {
            return Ok((Vec::new(), None));
        };
        let mut leases = Vec::new();
        for item in object.get("items").and_then(Value::as_array).into_iter().flatten() {
            let view = Some(lease::view(item, date)?);
            leases.extend(lease::key(item).map(|key| Listed { key: key.to_owned(), view }));
        }
        let next = object.pointer("/metadata/continue").and_then(Value::as_str).filter(|next| !next.is_empty());
        Ok((leases, next.map(str::to_owned)))
    }
}

impl Service for Kubernetes {
    const HAS_QUEUE: bool = false;
    const MAX_IN_FLIGHT: usize = 32;

    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let (option, lacks) = match lock.mode {
            LockMode::Exclusive if lock.idempotent => ("idempotent", "saves no result"),
            LockMode::Exclusive => return Ok(()),
            LockMode::Read => ("mode", "has one holder"),
            LockMode::Permits(_) => ("permits", "has one holder"),
        };
        Err(Unsupported {
            option,
            reason: format!("a Kubernetes Lease {lacks}; use Redis, PostgreSQL, etcd or ZooKeeper"),
        })
    }

    async fn connect(&self) -> Reply<()> {
        self.0.connect().await?;
        // A missing right would otherwise show only at the first renewal or release.
        let time = self.0.target.connect_timeout;
        for (method, body) in [(Method::GET, None), (Method::PATCH, Some(json!({}))), (Method::DELETE, None)] {
            self.0.call(method, "/distlock-ping?dryRun=All", body, time).await?;
        }
        self.ping(time).await
    }

    /// A dry run checks the namespace, the right to create and the server's own store.
    async fn ping(&self, time: Duration) -> Reply<()> {
        let lease = json!({ "metadata": { "name": "distlock-ping" } });
        self.0.call(Method::POST, "?dryRun=All", Some(lease), time).await.map(drop)
    }

    async fn read(&self, lock: &Lock<'_>) -> Reply<View> {
        let found = self.0.call(Method::GET, &format!("/{}", lease::name(lock.key)), None, lock.timeout).await?;
        found.as_ref().map_or_else(|| Ok(View::default()), view)
    }

    async fn create_first(&self, lock: &Lock<'_>, entry: &Entry) -> Reply<First> {
        let created = self.write(None, lease::held(lock.key, entry, None, true), lock.timeout).await?;
        match created.and_then(|mut view| view.nodes.pop()) {
            Some(node) => Ok(First::Created(node)),
            None => self.read(lock).await.map(First::Found),
        }
    }

    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Reply<(bool, View)> {
        let (name, fields) =
            (seen.container.map(|_| lease::name(lock.key)), lease::held(lock.key, entry, seen.container, true));
        match self.write(name.as_deref(), fields, lock.timeout).await? {
            Some(view) => Ok((true, view)),
            None => Ok((false, self.read(lock).await?)),
        }
    }

    async fn update(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Reply<Option<Node>> {
        let patch = lease::held(lock.key, entry, Some(node.version), false);
        Ok(self.write(Some(&node.name), patch, lock.timeout).await?.and_then(|mut view| view.nodes.pop()))
    }

    async fn remove(&self, lock: &Lock<'_>, node: &Node) -> Reply<bool> {
        if !node.owns_container {
            return Ok(self.write(Some(&node.name), lease::freed(node.version), lock.timeout).await?.is_some());
        }
        let options = json!({ "preconditions": { "resourceVersion": node.version.to_string() } });
        Ok(self.0.call(Method::DELETE, &format!("/{}", node.name), Some(options), lock.timeout).await?.is_some())
    }

    async fn base(&self, time: Duration) -> Reply<Option<Base>> {
        let Some(Found { object, .. }) = self.0.call(Method::GET, &format!("/{TOKENS}"), None, time).await? else {
            return Ok(None);
        };
        let value = object.pointer("/metadata/annotations/distlock~1base").and_then(Value::as_str).unwrap_or_default();
        Base::parse(value.as_bytes(), lease::version(&object)?).map(Some)
    }

    async fn set_base(&self, old: Option<Base>, value: i64, time: Duration) -> Reply<()> {
        let version = old.map(|old| old.version.to_string());
        let metadata = json!({ "name": TOKENS, "resourceVersion": version, "annotations": { "distlock/base": value.to_string() } });
        self.write(old.map(|_| TOKENS), json!({ "metadata": metadata }), time).await.map(drop)
    }

    async fn keys(&self, _: &str, cursor: &str, time: Duration) -> Reply<(Vec<Listed>, Option<String>)> {
        self.page("", cursor, time).await
    }

    async fn diagnose(&self, time: Duration) -> Vec<Finding> {
        let version = match self.0.version(time).await {
            Ok(version) => Finding::ok("version", format!("Kubernetes {version}")),
            Err(error) => Finding::unknown("version", error.to_string(), "look it up with `kubectl version`"),
        };
        vec![version, self.0.target.transport()]
    }

    /// The server may go on with a request whose stream was reset.
    fn is_settled(&self, _: Time) -> bool {
        false
    }

    async fn maintain(&self) {
        loop {
            if let Err(error) = self.delete_expired(MAINTENANCE / 20).await {
                debug!(target: "distlock", %error, "expired Leases were not deleted");
            }
            sleep(MAINTENANCE).await;
        }
    }
}

impl fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, namespace {}", self.0.target, self.0.namespace)
    }
}

fn view(found: &Found) -> Reply<View> {
    lease::view(&found.object, found.date)
}
