//! Operator requests: reading a lock's status, listing locks and revoking them.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::attempt::{MAX_ROUNDS, lost_races};
use super::store::repeat_if_interrupted;
use super::{CoordinatedStore, Entry, Listed, Node, Service, View, bare_lock, rules};
use crate::base::clock::{from_unix_millis, unix_millis};
use crate::builtin::Result;
use crate::store::{Holder, Lock, LockStatus, Pages, SavedResult, Waiter, paged};

/// The maximum number of locks in one page.
const MAX_PAGE_LEN: usize = 1_000;

/// The maximum number of concurrent reads or revocations. The limit keeps this process's renewals
/// from waiting behind a long queue of operator requests.
const MAX_CONCURRENT: usize = 64;

impl<S: Service> CoordinatedStore<S> {
    /// Reads the holders, waiters and result of a key.
    pub(super) async fn status_of(&self, lock: &Lock<'_>) -> Result<LockStatus> {
        let view = self.service.read(lock).await?;
        Ok(status(lock.key, &view, self.service.saved(lock).await?))
    }

    /// Lists the status of each key with `prefix`.
    pub(super) fn pages<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        let describe = move |Listed { key, view }| async move {
            if let Some((view, result)) = view {
                return Ok(status(&key, &view, result));
            }

            let lock = bare_lock(&key, "", timeout);
            repeat_if_interrupted(|| self.status_of(&lock)).await
        };

        // The service's pages can be much longer than ours, so the paging state holds the listed
        // keys that we haven't read yet, as well as the service's next cursor.
        paged(
            (Vec::new(), Some(String::new())),
            move |(mut keys, mut cursor): (Vec<Listed>, Option<String>)| async move {
                if keys.is_empty()
                    && let Some(from) = &cursor
                {
                    let list = || self.service.keys(prefix, from, timeout);
                    (keys, cursor) = repeat_if_interrupted(list).await?;
                    keys.retain(|listed| listed.key.starts_with(prefix));
                }

                let page = keys.split_off(keys.len().saturating_sub(MAX_PAGE_LEN));
                let locks = stream::iter(page)
                    .map(describe)
                    .buffer_unordered(MAX_CONCURRENT)
                    .try_collect()
                    .await?;

                Ok((
                    locks,
                    (!keys.is_empty() || cursor.is_some()).then_some((keys, cursor)),
                ))
            },
        )
    }

    /// Revokes the holder of a key that has `token`, and returns it.
    pub(super) async fn revoke_holders(&self, lock: &Lock<'_>, token: &str) -> Result<Vec<Holder>> {
        let view = repeat_if_interrupted(|| self.service.read(lock)).await?;
        let nodes: Vec<_> = holding(&view)
            .filter(|(node, holds)| *holds && holder(&node.entry).has_token(token))
            .map(|(node, _)| node.clone())
            .collect();

        let mut holders = Vec::new();
        for node in nodes {
            holders.extend(self.revoke_node(lock, node).await?);
        }
        Ok(holders)
    }

    /// Marks a holder's node as revoked, and returns the holder, or `None` if the node is gone. If
    /// distlock didn't create the node, returns its holder without revoking it.
    ///
    /// The write restarts the node's ttl. This is safe, because it only delays the next holder.
    async fn revoke_node(&self, lock: &Lock<'_>, mut node: Node) -> Result<Option<Holder>> {
        for _ in 0..MAX_ROUNDS {
            if node.entry.is_revoked || node.entry.token.is_empty() {
                return Ok(Some(holder(&node.entry)));
            }

            let entry = Entry {
                is_revoked: true,
                written: unix_millis(),
                ..node.entry.clone()
            };
            if self.service.overwrite(lock, &node, &entry).await? {
                return Ok(Some(holder(&entry)));
            }

            // The holder has renewed or released the lock since the read.
            let nodes = self.service.read(lock).await?.nodes;
            let Some(changed) = nodes
                .into_iter()
                .find(|found| found.is_same(&node) && !found.entry.waits())
            else {
                return Ok(None);
            };
            node = changed;
        }

        Err(lost_races())
    }
}

/// Describes the holders, waiters and result of a key.
fn status(key: &str, view: &View, result: Option<SavedResult>) -> LockStatus {
    let mut status = LockStatus {
        result,
        ..LockStatus::new(key)
    };
    for (node, holds) in holding(view) {
        let entry = &node.entry;
        // Hide a holder whose ttl has passed. Kubernetes keeps the Lease of a crashed holder until
        // a caller or the cleanup removes it.
        if holds && (entry.token.is_empty() || node.age < entry.ttl) {
            status.holders.push(holder(entry));
        } else if !holds && !entry.reserves() {
            status.waiters.push(Waiter::new(&entry.owner, entry.mode));
        }
    }

    status
}

/// Returns each node of a view, paired with `true` if the node holds the lock.
fn holding(view: &View) -> impl Iterator<Item = (&Node, bool)> {
    let admitted = rules::admitted(view.nodes.iter().map(|node| node.entry.mode));
    view.nodes
        .iter()
        .enumerate()
        .map(move |(position, node)| (node, position < admitted && !node.entry.waits()))
}

/// Describes a holder for display. The remaining time is an estimate from wall clocks.
fn holder(entry: &Entry) -> Holder {
    let age = Duration::from_millis(unix_millis().saturating_sub(entry.written));
    Holder {
        token: Some(entry.token.clone()).filter(|token| !token.is_empty()),
        since: from_unix_millis(entry.since),
        remaining: (entry.written > 0).then(|| entry.ttl.saturating_sub(age)),
        is_revoked: entry.is_revoked,
        ..Holder::new(&entry.owner, entry.mode)
    }
}
