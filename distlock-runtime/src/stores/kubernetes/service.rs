//! Nodes as requests for Leases.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};
use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::debug;

use super::api::{Api, Call, Found};
use super::lease;
use super::rights::Rights;
use crate::clock::Time;
use crate::store::{Finding, Lock, LockMode, StoreError, Unsupported};
use crate::stores::coordination::{Base, Container, Entry, First, Listed, Node, Reply, Service, State, Stored, View};

/// The Lease that has the base of the fencing tokens. No key has this name.
const TOKENS: &str = "distlock-tokens";

const MAINTENANCE: Duration = Duration::from_secs(600);

const POLL: Duration = Duration::from_secs(2);

/// After this many reads, a caller whose Role has no `watch` asks for one again.
const POLLS_WITHOUT_RIGHT: u32 = 300;

pub(super) struct Kubernetes(pub(super) Api, pub(super) Rights);

impl Kubernetes {
    async fn create(&self, lease: &Value, time: Duration) -> Reply<Option<View>> {
        self.view("", Call::with_body(Method::POST, lease, time)).await
    }

    /// A patch never creates a Lease. A PUT would bring a deleted one back.
    async fn patch(&self, name: &str, patch: &Value, time: Duration) -> Reply<Option<View>> {
        self.view(&format!("/{name}"), Call::with_body(Method::PATCH, patch, time)).await
    }

    async fn view(&self, rest: &str, call: Call) -> Reply<Option<View>> {
        self.0.call(rest, call).await?.map(|found| lease::view(&found.object, found.date)).transpose()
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
        let Some(Found { object, date }) = self.0.call(&query, Call::get(time)).await? else {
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
    const HAS_COUNTER: bool = true;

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
        self.ping(&Lock { timeout: self.0.target.connect_timeout, ..Lock::new("", "", Duration::ZERO) }).await?;
        self.1.read(&self.0, None).await
    }

    /// A dry run checks the namespace, the right to create and the server's own store.
    async fn ping(&self, lock: &Lock<'_>) -> Reply<()> {
        let lease = json!({ "metadata": { "name": "distlock-ping" } });
        self.0.call("?dryRun=All", Call::with_body(Method::POST, &lease, lock.timeout)).await.map(drop)
    }

    async fn read(&self, lock: &Lock<'_>) -> Reply<View> {
        let call = Call::get(lock.timeout).of_holder(lock.is_of_holder);
        Ok(self.view(&format!("/{}", lease::name(lock.key)), call).await?.unwrap_or_default())
    }

    /// A caller that was refused before only reads, because the Lease is probably still held.
    async fn create_first(&self, lock: &Lock<'_>, entry: &Entry) -> Reply<First> {
        self.1.check(&self.0, &lease::name(lock.key)).await?;
        if !lock.asked_before
            && let Some(mut view) = self.create(&lease::created(lock.key, entry), lock.timeout).await?
            && let Some(node) = view.nodes.pop()
        {
            return Ok(First::Created(node));
        }
        self.read(lock).await.map(First::Found).map_err(StoreError::nothing_done)
    }

    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Reply<(bool, View)> {
        let written = match &seen.container {
            Some(Container { version, transitions }) => {
                let patch = lease::held(lock.key, entry, version, Some(transitions + 1));
                self.patch(&lease::name(lock.key), &patch, lock.timeout).await?
            }
            None => self.create(&lease::created(lock.key, entry), lock.timeout).await?,
        };
        match written {
            Some(view) => Ok((true, view)),
            None => Ok((false, self.read(lock).await?)),
        }
    }

    async fn update(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Reply<Option<Node>> {
        let call = change(Method::PATCH, &lease::held(lock.key, entry, &node.version, None), lock, node);
        Ok(self.view(&format!("/{}", node.name), call).await?.and_then(|mut view| view.nodes.pop()))
    }

    async fn remove(&self, lock: &Lock<'_>, node: &Node) -> Reply<bool> {
        let call = if node.owns_container {
            change(Method::DELETE, &json!({ "preconditions": { "resourceVersion": node.version } }), lock, node)
        } else {
            change(Method::PATCH, &lease::freed(&node.version), lock, node)
        };
        Ok(self.0.call(&format!("/{}", node.name), call).await?.is_some())
    }

    async fn base(&self, time: Duration) -> Reply<Option<Stored>> {
        let Some(Found { object, .. }) = self.0.call(&format!("/{TOKENS}"), Call::get(time)).await? else {
            return Ok(None);
        };
        let text = |path| object.pointer(path).and_then(Value::as_str);
        let value = text("/metadata/annotations/distlock~1base").unwrap_or_default();
        Stored::parse(value.as_bytes(), text("/metadata/annotations/distlock~1last"), lease::version(&object)?)
            .map(Some)
    }

    async fn set_base(&self, old: Option<&Stored>, new: Base, time: Duration) -> Reply<bool> {
        let mut annotations = Map::from_iter([("distlock/base".to_owned(), new.value.to_string().into())]);
        annotations.extend(new.last.map(|last| ("distlock/last".to_owned(), last.to_string().into())));
        let version = old.map(|old| &old.version);
        let lease = json!({ "metadata": { "name": TOKENS, "resourceVersion": version, "annotations": annotations } });
        let written =
            if old.is_some() { self.patch(TOKENS, &lease, time).await } else { self.create(&lease, time).await };
        Ok(written?.is_some())
    }

    async fn keys(&self, _: &str, cursor: &str, time: Duration) -> Reply<(Vec<Listed>, Option<String>)> {
        self.page("", cursor, time).await
    }

    async fn diagnose(&self, time: Duration) -> Vec<Finding> {
        let version = match self.0.version(time).await {
            Ok(version) => Finding::of_version("Kubernetes", &version, "1.25"),
            Err(error) => Finding::unknown("version", error.to_string(), "look it up with `kubectl version`"),
        };
        vec![version, self.0.target.transport()]
    }

    /// Without a watch, the caller reads at the interval of client-go.
    async fn watch(&self, lock: &Lock<'_>, wakeup: &Arc<Notify>) {
        let begin = Time::now();
        let status = self.0.watch(&lease::name(lock.key), wakeup, lock.timeout).await;
        let polls = if status == Some(StatusCode::FORBIDDEN) { POLLS_WITHOUT_RIGHT } else { 0 };
        for _ in 0..polls {
            sleep(POLL).await;
            wakeup.notify_one();
        }
        sleep(POLL.saturating_sub(Time::now().saturating_since(begin))).await;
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

fn change(method: Method, body: &Value, lock: &Lock<'_>, node: &Node) -> Call {
    Call::with_body(method, body, lock.timeout).of_holder(node.entry.token == lock.token)
}

impl fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, namespace {}", self.0.target, self.0.namespace)
    }
}
