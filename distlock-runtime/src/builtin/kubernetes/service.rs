//! Implements [`Service`] on top of the Lease API.
//!
//! A compare-and-swap is a merge patch or a deletion that specifies the Lease's `resourceVersion`.
//! A release deletes the Lease if distlock owns it and it has no result. Otherwise, the release
//! only clears the holder.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::api::{Call, Found, Kubernetes};
use super::lease;
use crate::base::clock::Time;
use crate::builtin::Result;
use crate::builtin::coordination::{
    Base, Container, Entry, EntryState, First, Listed, Node, Page, Replaced, Service, StoredBase,
    View, bare_lock,
};
use crate::builtin::sweeping::{Sweeping, WRITES_PER_PAGE};
use crate::store::{
    Cause, Finding, Lock, LockMode, Replacement, SHORT_RESULT, SavedResult, StoreError, Unsupported,
};

/// The name of the Lease with the base of the fencing tokens. No key maps to this name.
const TOKENS: &str = "distlock-tokens";

/// The shortest interval at which expired Leases are deleted.
const MAINTENANCE: Duration = Duration::from_secs(600);

/// Keeps the cost of sweeping proportional to this store's writes. After a sweep, the store waits
/// for one write per this many Leases read before it sweeps again. That number of writes is clamped
/// to between `WRITES_PER_PAGE` and `MAX_WRITES`.
///
/// Each sweep has to read all Leases, because a list can't start at a random position.
const LEASES_PER_WRITE: usize = 4;

/// The maximum number of writes that the store waits for before its next sweep.
const MAX_WRITES: usize = 100_000;

/// The number of pages that a sweep processes concurrently, and of concurrent deletions per page.
const SWEEP_CONCURRENCY: usize = 4;

/// The interval at which a waiter without a watch polls the Lease. client-go uses the same
/// interval.
const POLL: Duration = Duration::from_secs(2);

/// How many times a waiter polls after it was denied permission to watch, before it tries to watch
/// again.
const POLLS_WITHOUT_RIGHT: u32 = 300;

impl Kubernetes {
    /// Creates a Lease, held by `holder` if one is given. Returns `None` if the Lease already
    /// exists.
    async fn create(
        &self,
        lease: &Value,
        holder: Option<&str>,
        time: Duration,
    ) -> Result<Option<View>> {
        let create = Call::with_body(Method::POST, lease, time).acquiring(holder);
        match self.view("", create).await {
            // The server checks the quota before it checks whether the Lease exists. Look the Lease
            // up, so that a saved result can still be replayed in a full namespace.
            Err(error) if error.is(Cause::Full) => {
                // Make a sweep due, because expired Leases may have used up the quota.
                self.sweeping.count_writes(MAX_WRITES);

                let name = lease.pointer("/metadata/name").and_then(Value::as_str);
                let path = format!("/{}", name.unwrap_or("-"));
                match self.call(&path, Call::get(time)).await {
                    Ok(Some(_)) => Ok(None),
                    _ => Err(error),
                }
            }
            created => created,
        }
    }

    /// Patches a Lease, making `new_holder` its holder if one is given. Returns `None` if the Lease
    /// has changed or is gone. A PUT wouldn't work, because it would recreate a deleted Lease.
    async fn patch(
        &self,
        name: &str,
        patch: &Value,
        new_holder: Option<&str>,
        time: Duration,
    ) -> Result<Option<View>> {
        let call = Call::with_body(Method::PATCH, patch, time).acquiring(new_holder);
        self.view(&format!("/{name}"), call).await
    }

    /// Sends a request that returns a Lease, and converts the Lease to a view.
    async fn view(&self, rest: &str, call: Call) -> Result<Option<View>> {
        self.call(rest, call)
            .await?
            .map(|found| found.view())
            .transpose()
    }

    /// Returns the lock's key with the store's prefix.
    fn key(&self, lock: &Lock<'_>) -> String {
        format!("{}{}", self.cluster.prefix, lock.key)
    }

    async fn get(&self, lock: &Lock<'_>) -> Result<Option<Found>> {
        self.call(
            &format!("/{}", lease::name(&self.key(lock))),
            Call::get(lock.timeout).of_holder(lock.is_of_holder),
        )
        .await
    }

    /// Deletes the Leases that crashed holders have left, and free Leases whose result has expired.
    /// The next page is read while the deletions of a page run. Returns the number of Leases read.
    async fn delete_expired(&self, time: Duration) -> Result<usize> {
        let selector = &format!("{}%3Ddistlock", lease::LABEL);
        let pages = stream::try_unfold(Some(String::new()), |cursor| async move {
            match cursor {
                Some(cursor) => self.page(selector, &cursor, time).await.map(Some),
                None => Ok(None),
            }
        });

        let mut count = 0;
        pages
            .try_for_each_concurrent(SWEEP_CONCURRENCY, |leases| {
                count += leases.len();
                self.sweep_page(leases, time)
            })
            .await?;
        Ok(count)
    }

    /// Deletes the expired Leases in a page. Skips a Lease if the server rejects its deletion, and
    /// stops if there is an outage.
    async fn sweep_page(&self, mut leases: Vec<Found>, time: Duration) -> Result<()> {
        // Shuffle the Leases, so that processes don't all try the same ones first.
        fastrand::shuffle(&mut leases);

        let delete = |found| async move {
            match self.delete_if_expired(&found, time).await {
                Err(error) if !error.is_transient() => {
                    debug!(target: "distlock", %error, "failed to delete an expired Lease");
                    Ok(())
                }
                deleted => deleted,
            }
        };
        stream::iter(leases)
            .map(Ok)
            .try_for_each_concurrent(SWEEP_CONCURRENCY, delete)
            .await
    }

    async fn delete_if_expired(&self, found: &Found, time: Duration) -> Result<()> {
        match found.view()?.nodes.pop() {
            Some(node) if node.entry.state == EntryState::Holds && node.age > node.entry.ttl => {
                self.remove(&bare_lock("", "", time), &node).await?;
            }
            None if found.may_be_deleted()
                && found.expires().is_some()
                && found.result().is_none() =>
            {
                let name = found.text("/metadata/name").unwrap_or("-");
                let options = lease::unchanged(&found.version()?);
                let call = Call::with_body(Method::DELETE, &options, time);
                self.call(&format!("/{name}"), call).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Lists one page of the Leases that match a label selector. `selector` is percent-encoded.
    async fn page(&self, selector: &str, cursor: &str, time: Duration) -> Result<Page<Found>> {
        let query = format!(
            "?limit=500&labelSelector={selector}&continue={}",
            utf8_percent_encode(cursor, NON_ALPHANUMERIC)
        );
        let Some(list) = self.call(&query, Call::get(time)).await? else {
            return Ok((Vec::new(), None));
        };

        let items = list
            .object
            .get("items")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let next = list
            .text("/metadata/continue")
            .filter(|next| !next.is_empty());

        Ok((
            items
                .map(|item| Found {
                    object: item.clone(),
                    date: list.date,
                })
                .collect(),
            next.map(str::to_owned),
        ))
    }
}

impl Service for Kubernetes {
    const HAS_QUEUE: bool = false;
    const MAX_IN_FLIGHT: usize = 32;
    const HAS_COUNTER: bool = true;
    /// Results must be short. Each reply with a Lease contains its result, so a long one would
    /// delay the renewals of other locks.
    const MAX_RESULT_BYTES: usize = SHORT_RESULT;

    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let option = match lock.mode {
            LockMode::Exclusive => return Ok(()),
            LockMode::Read => "mode",
            LockMode::Permits(_) => "permits",
        };

        let reason =
            "a Kubernetes Lease can have only one holder; for read locks or semaphores, use \
             Redis, PostgreSQL, etcd or ZooKeeper"
                .to_owned();
        Err(Unsupported { option, reason })
    }

    async fn connect(&self) -> Result<()> {
        self.link.get().await?;
        self.check_user().await
    }

    async fn disconnect(&self, _: impl Fn() -> bool + Send) {
        self.sweeping.wait().await;
    }

    /// Creates a Lease as a dry run, which checks the namespace, the `create` permission and the
    /// API server's own storage.
    async fn ping(&self, lock: &Lock<'_>) -> Result<()> {
        self.try_to_create(lock.timeout).await.map(drop)
    }

    fn retire_if_silent_for(&self, time: Duration) {
        self.link.retire_if_silent_for(time);
    }

    async fn read(&self, lock: &Lock<'_>) -> Result<View> {
        let Some(found) = self.get(lock).await? else {
            return Ok(View::default());
        };

        let result = if lock.idempotent {
            found.result().map(str::to_owned)
        } else {
            None
        };
        Ok(View {
            result,
            ..found.view()?
        })
    }

    /// Creates the Lease, or reads it if it already exists. A caller that is retrying skips the
    /// creation, because the Lease is probably still held.
    async fn create_first(&self, lock: &Lock<'_>, entry: &Entry) -> Result<First> {
        self.check_rights(&lease::name(&self.key(lock))).await?;

        if !lock.asked_before
            && let Some(mut view) = self
                .create(
                    &lease::created(&self.key(lock), entry),
                    Some(lock.token),
                    lock.timeout,
                )
                .await?
            && let Some(node) = view.nodes.pop()
        {
            return Ok(First::Created(node));
        }

        self.read(lock)
            .await
            .map(First::Found)
            .map_err(StoreError::nothing_done)
    }

    /// Takes over the free Lease in `seen`, or creates the Lease if there was none.
    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Result<(bool, View)> {
        let key = self.key(lock);
        let written = match &seen.container {
            Some(Container {
                version,
                transitions,
            }) => {
                let patch = lease::held(&key, entry, version, Some(transitions + 1));
                self.patch(&lease::name(&key), &patch, Some(lock.token), lock.timeout)
                    .await?
            }
            None => {
                self.create(&lease::created(&key, entry), Some(lock.token), lock.timeout)
                    .await?
            }
        };

        match written {
            Some(view) => Ok((true, view)),
            None => Ok((false, self.read(lock).await?)),
        }
    }

    async fn update(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Result<Option<Node>> {
        let patch = lease::saving(
            lease::held(&self.key(lock), entry, &node.version, None),
            lock.save,
            self.latest_time(),
        );

        let call = change(Method::PATCH, &patch, lock, node);
        Ok(self
            .view(&format!("/{}", node.name), call)
            .await?
            .and_then(|mut view| view.nodes.pop()))
    }

    async fn remove(&self, lock: &Lock<'_>, node: &Node) -> Result<bool> {
        let call = if node.owns_container && lock.save.is_none() {
            change(Method::DELETE, &lease::unchanged(&node.version), lock, node)
        } else {
            change(
                Method::PATCH,
                &lease::saving(lease::freed(&node.version), lock.save, self.latest_time()),
                lock,
                node,
            )
        };

        Ok(self.call(&format!("/{}", node.name), call).await?.is_some())
    }

    async fn forget(&self, lock: &Lock<'_>) -> Result<bool> {
        let Some(found) = self
            .get(lock)
            .await?
            .filter(|found| found.result().is_some_and(|result| lock.may_forget(result)))
        else {
            return Ok(false);
        };

        let version = found.version()?;
        // Delete the Lease if possible, because an empty Lease still uses the namespace's quota.
        let call = if found.may_be_deleted() && found.view()?.nodes.is_empty() {
            Call::with_body(Method::DELETE, &lease::unchanged(&version), lock.timeout)
        } else {
            Call::with_body(
                Method::PATCH,
                &lease::without_result(&version),
                lock.timeout,
            )
        };

        let changed =
            || StoreError::transient("the Lease was modified concurrently by another request");
        self.call(&format!("/{}", lease::name(&self.key(lock))), call)
            .await?
            .map(|_| true)
            .ok_or_else(changed)
    }

    /// Saves a key's first result by creating the Lease. Any other write must first read the Lease
    /// to find its version.
    async fn replace_result(
        &self,
        lock: &Lock<'_>,
        replacement: Replacement<'_>,
    ) -> Result<Replaced> {
        let key = self.key(lock);
        let save = replacement.new_result();
        if replacement.old.is_none() && save.is_some() {
            let lease = lease::saving(lease::created_free(&key), save, self.latest_time());
            if self.create(&lease, None, lock.timeout).await?.is_some() {
                return Ok(Replaced::Done);
            }
        }

        let stored = self.get(lock).await?;
        let found = stored.as_ref().and_then(Found::result);
        if found != replacement.old {
            return Ok(Replaced::Found(found.map(str::to_owned)));
        }

        let Some(stored) = stored else {
            return Ok(Replaced::Contended);
        };
        if !stored.view()?.nodes.is_empty() {
            return Ok(Replaced::Contended);
        }

        let version = stored.version()?;
        let (method, body) = match save {
            Some(_) => (
                Method::PATCH,
                lease::saving(lease::freed(&version), save, self.latest_time()),
            ),
            None if stored.may_be_deleted() => (Method::DELETE, lease::unchanged(&version)),
            None => (Method::PATCH, lease::without_result(&version)),
        };

        let call = Call::with_body(method, &body, lock.timeout);
        Ok(
            match self.call(&format!("/{}", lease::name(&key)), call).await? {
                Some(_) => Replaced::Done,
                None => Replaced::Contended,
            },
        )
    }

    async fn saved(&self, lock: &Lock<'_>) -> Result<Option<SavedResult>> {
        Ok(self.get(lock).await?.as_ref().and_then(saved_result))
    }

    async fn base(&self, time: Duration) -> Result<Option<StoredBase>> {
        let Some(found) = self.call(&format!("/{TOKENS}"), Call::get(time)).await? else {
            return Ok(None);
        };

        let value = found.annotation("base").unwrap_or_default();
        StoredBase::parse(value.as_bytes(), found.annotation("last"), found.version()?).map(Some)
    }

    async fn set_base(&self, old: Option<&StoredBase>, new: Base, time: Duration) -> Result<bool> {
        let mut annotations = Map::new();
        annotations.insert("distlock/base".into(), new.value.to_string().into());
        if let Some(last) = new.last {
            annotations.insert("distlock/last".into(), last.to_string().into());
        }

        let version = old.map(|old| &old.version);
        let lease = json!({
            "metadata": { "name": TOKENS, "resourceVersion": version, "annotations": annotations }
        });

        let written = if old.is_some() {
            self.patch(TOKENS, &lease, None, time).await
        } else {
            self.create(&lease, None, time).await
        };
        Ok(written?.is_some())
    }

    async fn keys(&self, _: &str, cursor: &str, time: Duration) -> Result<Page<Listed>> {
        let (leases, next) = self.page("", cursor, time).await?;

        let listed = leases.iter().filter_map(|found| {
            let key = found.key()?.strip_prefix(&self.cluster.prefix)?.to_owned();
            Some(found.view().map(|view| Listed {
                key,
                view: Some((view, saved_result(found))),
            }))
        });
        Ok((listed.collect::<Result<_>>()?, next))
    }

    async fn results(&self, _: &str, cursor: &str, time: Duration) -> Result<Page<String>> {
        let (leases, next) = self.page("", cursor, time).await?;
        let saved = leases.iter().filter(|found| found.result().is_some());
        let keys = saved.filter_map(|found| found.key()?.strip_prefix(&self.cluster.prefix));
        Ok((keys.map(str::to_owned).collect(), next))
    }

    async fn diagnose(&self, time: Duration) -> Vec<Finding> {
        let version = match self.server_version(time).await {
            Ok(version) => Finding::of_version("Kubernetes", &version, "1.25"),
            Err(error) => Finding::unknown(
                "version",
                error.to_string(),
                "check the version manually with `kubectl version`",
            ),
        };

        let mut findings = vec![version, self.cluster.target.transport()];
        findings.extend(self.unchecked_rights());
        findings
    }

    /// Watches the Lease. If the Role doesn't allow watches, wakes the waiter every [`POLL`]
    /// instead.
    async fn watch(&self, lock: &Lock<'_>, wakeup: &Arc<Notify>) {
        let begin = Time::now();
        let status = self
            .watch_lease(&lease::name(&self.key(lock)), wakeup, lock.timeout)
            .await;

        if status == Some(StatusCode::FORBIDDEN) {
            for _ in 0..POLLS_WITHOUT_RIGHT {
                sleep(POLL).await;
                wakeup.notify_one();
            }
        }

        // Pause so that a watch that fails immediately doesn't cause a tight loop of requests.
        sleep(POLL.saturating_sub(begin.age())).await;
    }

    async fn await_creations(&self, lock: &Lock<'_>, since: Time) -> bool {
        let answered = self.creations.are_answered(lock.token, since);
        timeout(lock.timeout, answered).await == Ok(true)
    }

    /// Always `false`, because a read may overtake an earlier write.
    fn is_settled(&self, _: Time) -> bool {
        false
    }

    fn sweeping(&self) -> &Sweeping {
        &self.sweeping
    }

    async fn maintain(&self) {
        loop {
            let sweep = self.delete_expired(MAINTENANCE / 20);
            let leases = self.sweeping.run(sweep).await.unwrap_or_else(|error| {
                debug!(target: "distlock", %error, "failed to delete expired Leases");
                0
            });

            sleep(MAINTENANCE).await;
            let writes = (leases / LEASES_PER_WRITE).clamp(WRITES_PER_PAGE, MAX_WRITES);
            self.sweeping.earned(writes).await;
        }
    }
}

/// Describes the result that is stored in a Lease, if any.
fn saved_result(found: &Found) -> Option<SavedResult> {
    found.result().map(|_| SavedResult {
        expires: found.expires(),
        remaining: None,
    })
}

/// Returns a request that changes `node`. If the node is the caller's own, the request is marked as
/// a holder's, so that throttling can't reject it.
fn change(method: Method, body: &Value, lock: &Lock<'_>, node: &Node) -> Call {
    Call::with_body(method, body, lock.timeout).of_holder(node.entry.token == lock.token)
}
