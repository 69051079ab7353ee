//! Renews and releases held locks, and saves their results.
//!
//! A renewal or release is a single compare-and-swap on the node that the registry has cached. A
//! result is saved in the same atomic step, so only a holder can save one. If the comparison fails,
//! the key is read again to find out why. The node may be gone, or it may just have a newer version
//! because of a revocation or a write whose reply was lost.
//!
//! Only the node that was granted represents the lock. A delayed request can create a second node
//! with the same token. A release removes that node too, but doesn't save a result with it.

use std::time::Duration;

use futures_util::future::try_join_all;

use super::attempt::{MAX_ROUNDS, OnRefusal, lost_races};
use super::registry::CallerState;
use super::{CoordinatedStore, Node, Service};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::store::{Acquired, Lock, LockMode, Released, Renewed, StoreError};

/// How long a release can search for a caller's nodes before the background task is allowed to
/// start its own cleanup of that caller.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(10);

/// What a rewrite does with a node that an operator has revoked.
#[derive(Clone, Copy)]
pub(super) enum OnRevoked {
    /// Returns the node without a write.
    Skip,
    /// Writes the node like any other.
    Write,
}

impl<S: Service> CoordinatedStore<S> {
    /// Renews one lock, and saves its result if it has one.
    pub(super) async fn renew_one(&self, lock: &Lock<'_>) -> Result<Renewed> {
        let is_late = lock.save.is_some_and(|save| save.late);
        self.keep_for_result(lock);

        let on_revoked = if lock.save.is_some() {
            OnRevoked::Write
        } else {
            OnRevoked::Skip
        };
        let renewed = self.rewrite(lock, on_revoked).await?;
        if lock.save.is_none() && renewed.as_ref().is_some_and(|node| node.entry.is_revoked) {
            return Err(StoreError::revoked());
        }

        // A renewal that carries a result succeeds as long as the result is saved. If the node is
        // gone, that can still happen in two ways: an earlier request saved the result but its
        // reply was lost, or `save_late` saves the result now.
        let is_extended = renewed.is_some()
            || self.is_saved(lock).await?
            || is_late && boxed(self.save_late(lock)).await?;
        Ok(if is_extended {
            Renewed::Extended
        } else {
            Renewed::Lost
        })
    }

    /// Rewrites the node with which the caller acquired the lock, to restart its ttl. Returns
    /// `None` if that node is gone, even if another node has the same token.
    ///
    /// `on_revoked` determines whether a revoked node is rewritten. Either way, it stays revoked.
    pub(super) async fn rewrite(
        &self,
        lock: &Lock<'_>,
        on_revoked: OnRevoked,
    ) -> Result<Option<Node>> {
        let Some(granted) = self
            .registry
            .get(lock)
            .and_then(|caller| caller.granted().cloned())
        else {
            return Ok(None);
        };

        let renewed = self.rewrite_node(lock, granted.clone(), on_revoked).await?;
        self.registry
            .change(lock, |caller| caller.renewed(&granted, renewed.clone()));
        Ok(renewed)
    }

    /// Runs the compare-and-swap loop of [`rewrite`](Self::rewrite).
    async fn rewrite_node(
        &self,
        lock: &Lock<'_>,
        node: Node,
        on_revoked: OnRevoked,
    ) -> Result<Option<Node>> {
        let mut known = Some(node);
        for _ in 0..MAX_ROUNDS {
            let Some(node) = known.filter(|node| !self.service.is_orphaned(node)) else {
                return Ok(None);
            };
            if node.entry.is_revoked && matches!(on_revoked, OnRevoked::Skip) {
                return Ok(Some(node));
            }

            // The server may apply the write long before the reply arrives. Keep the caller, so
            // that the background task doesn't remove the node as expired in the meantime.
            self.registry
                .change(lock, |caller| caller.keep_at_least(lock.ttl));
            if let Some(node) = self
                .service
                .update(lock, &node, &node.entry.renewed(lock))
                .await?
            {
                return Ok(Some(node));
            }

            // The version has changed, or the node is gone. An operator may have revoked the lock,
            // or an earlier write of ours may have lost its reply.
            known = self
                .nodes_of(lock)
                .await?
                .into_iter()
                .find(|found| found.is_same(&node));
        }

        Err(lost_races())
    }

    /// Releases one lock or leaves its queue. Saves the result if the caller still holds the lock.
    pub(super) async fn release_one(&self, lock: &Lock<'_>) -> Result<Released> {
        self.keep_for_result(lock);
        let caller = self.registry.get(lock).unwrap_or_default();
        let answered = |held| Released {
            held,
            settled: true,
        };
        let Released { held, settled } = match (&caller.node, caller.unanswered_since) {
            (_, Some(since)) => boxed(self.remove_unanswered(lock, &caller, since)).await?,
            (None, None) => answered(false),
            (Some(node), None) if self.remove_own(lock, node, &caller).await? => {
                answered(self.holds_by(node, &caller))
            }
            // The removal failed because the cached node is outdated, so search by token instead.
            (Some(_), None) => answered(boxed(self.remove_all(lock, &caller)).await?),
        };

        // If an unanswered request could still create a node, keep the caller in the registry for
        // up to one ttl. After that, the background task looks for the node and removes it.
        self.registry.remove_if(lock, |caller| {
            caller.clear_node();
            caller.keep_at_most(lock.ttl);
            settled
        });

        Ok(Released {
            held: held || self.is_saved(lock).await?,
            settled,
        })
    }

    /// Removes a caller's nodes when some of its requests to create a node have had no reply.
    /// `since` is when the first of those requests was sent.
    async fn remove_unanswered(
        &self,
        lock: &Lock<'_>,
        caller: &CallerState,
        since: Time,
    ) -> Result<Released> {
        // Keep the caller while we search for the nodes. Otherwise, it could expire during the
        // search, and the background task would start a second search.
        self.registry
            .change(lock, |caller| caller.keep_at_least(MAX_SEARCH_TIME));

        // Wait for the unanswered requests before searching. A search that overtook them would find
        // nothing and have to be repeated. Skip the wait if we already know of a node, because that
        // node blocks other callers until we remove it.
        let timeout = if caller.node.is_some() {
            Duration::ZERO
        } else {
            lock.timeout
        };
        let waiting = Lock { timeout, ..*lock };
        let is_answered = self.service.await_creations(&waiting, since).await;
        let held = self.remove_all(lock, caller).await?;

        let is_found = |caller: CallerState| caller.unanswered_since.is_none();
        let settled = is_answered
            || self.registry.get(lock).is_some_and(is_found)
            || self.service.is_settled(since);
        Ok(Released { held, settled })
    }

    /// Removes every node with the caller's token. Returns whether one of them was the granted
    /// node.
    async fn remove_all(&self, lock: &Lock<'_>, caller: &CallerState) -> Result<bool> {
        let mut held = false;
        for _ in 0..MAX_ROUNDS {
            let mut is_complete = true;
            for node in self.nodes_of(lock).await? {
                // On a service without queues, this node proves that the server applied the
                // caller's create request, so record that. On other services, the node proves
                // nothing, because it could be a reservation adopted from another caller.
                if !S::HAS_QUEUE {
                    self.registry
                        .change(lock, |caller| caller.found_created(&node));
                }

                let is_removed = self.remove_own(lock, &node, caller).await?;
                held |= is_removed && self.holds_by(&node, caller);
                is_complete &= is_removed;
            }

            if is_complete {
                return Ok(held);
            }
        }

        Err(lost_races())
    }

    /// Removes one of the caller's nodes. Saves the result only if the caller holds the lock
    /// through this node.
    async fn remove_own(&self, lock: &Lock<'_>, node: &Node, caller: &CallerState) -> Result<bool> {
        let save = if lock.save.is_some() && self.holds_by(node, caller) {
            lock.save
        } else {
            None
        };
        self.service.remove(&Lock { save, ..*lock }, node).await
    }

    /// Returns `true` if the caller acquired the lock with `node`, and the node's session hasn't
    /// ended.
    fn holds_by(&self, node: &Node, caller: &CallerState) -> bool {
        caller
            .granted()
            .is_some_and(|granted| granted.is_same(node))
            && !self.service.is_orphaned(node)
    }

    /// Reads the nodes that have the caller's token.
    pub(super) async fn nodes_of(&self, lock: &Lock<'_>) -> Result<Vec<Node>> {
        let mut view = self
            .service
            .read(&Lock {
                idempotent: false,
                is_of_holder: true,
                ..*lock
            })
            .await?;
        view.nodes.retain(|node| node.entry.is_of(lock));
        Ok(view.nodes)
    }

    /// Returns `true` if the lock has a result to save, and an earlier request has already saved
    /// it.
    async fn is_saved(&self, lock: &Lock<'_>) -> Result<bool> {
        let Some(save) = lock.save else {
            return Ok(false);
        };
        Ok(self.saved_result(lock).await?.as_deref() == Some(save.result))
    }

    pub(super) async fn saved_result(&self, lock: &Lock<'_>) -> Result<Option<String>> {
        Ok(self
            .service
            .read(&Lock {
                idempotent: true,
                ..*lock
            })
            .await?
            .result)
    }

    /// Saves a result after its lock was lost, by acquiring and releasing the lock once more.
    /// Returns `false` if the key already has a result or another holder.
    ///
    /// Waiters are evicted first. One of them would otherwise get the lock, and repeat the work.
    async fn save_late(&self, lock: &Lock<'_>) -> Result<bool> {
        let plain = &Lock {
            mode: LockMode::Exclusive,
            idempotent: true,
            save: None,
            ..*lock
        };

        let view = self.service.read(plain).await?;
        if view.result.is_some()
            || !view
                .nodes
                .iter()
                .all(|node| node.entry.waits() || node.entry.is_of(lock))
        {
            return Ok(false);
        }

        // Ignore a removal that fails its compare-and-swap, because the attempt below will find the
        // remaining node.
        try_join_all(
            view.nodes
                .iter()
                .map(|node| self.service.remove(plain, node)),
        )
        .await?;

        let saving = &Lock {
            save: lock.save,
            ..*plain
        };
        let is_ours = matches!(
            self.attempt(saving, &OnRefusal::Leave).await?.0,
            Acquired::Granted(_)
        );
        Ok(is_ours && self.release_one(lock).await?.held)
    }

    /// Prevents the background task from removing a node whose result hasn't been saved yet. The
    /// node stops other callers from repeating the work.
    fn keep_for_result(&self, lock: &Lock<'_>) {
        if let Some(save) = lock.save {
            self.registry
                .change(lock, |caller| caller.keep_for(save.keep));
        }
    }
}
