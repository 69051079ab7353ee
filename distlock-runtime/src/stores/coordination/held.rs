//! Renewals, releases, and the results that go with them.

use futures_util::future::try_join_all;

use super::attempt::{MAX_ROUNDS, OnRefusal, lost_races};
use super::registry::Record;
use super::{CoordinatedStore, Node, Service};
use crate::clock::Time;
use crate::store::{Acquired, Lock, LockMode, Released, Renewed, StoreError, is_mark};
use crate::stores::Result;

impl<S: Service> CoordinatedStore<S> {
    pub(super) async fn renew_one(&self, lock: &Lock<'_>) -> Result<Renewed> {
        let is_late = lock.save.is_some_and(|save| save.late);
        let is_extended = if is_late && is_mark(lock.key) {
            // Nobody waits for the key of a mark, so this needs no reads before.
            Box::pin(self.lock_and_save(lock)).await?
        } else {
            self.keep_for_result(lock);
            let renewed = self.rewrite(lock, lock.save.is_some()).await?;
            if lock.save.is_none() && renewed.as_ref().is_some_and(|node| node.entry.is_revoked) {
                return Err(StoreError::revoked());
            }
            renewed.is_some()
                || self.is_saved(lock).await?
                || is_late && Box::pin(self.save_late(lock)).await?
        };
        Ok(if is_extended {
            Renewed::Extended
        } else {
            Renewed::Lost
        })
    }

    /// Writes a holder's node again. Returns `None` if it is gone: another node with the same token
    /// is no substitute. A revoked node stays revoked, and is left alone unless the caller
    /// `must_write`.
    pub(super) async fn rewrite(&self, lock: &Lock<'_>, must_write: bool) -> Result<Option<Node>> {
        let Some(granted) = self
            .registry
            .get(lock)
            .and_then(|record| record.granted().cloned())
        else {
            return Ok(None);
        };
        let renewed = self.rewrite_node(lock, granted.clone(), must_write).await?;
        self.registry
            .change(lock, |record| record.renewed(&granted, renewed.clone()));
        Ok(renewed)
    }

    async fn rewrite_node(
        &self,
        lock: &Lock<'_>,
        node: Node,
        must_write: bool,
    ) -> Result<Option<Node>> {
        let mut known = Some(node);
        for _ in 0..MAX_ROUNDS {
            let Some(node) = known.filter(|node| !self.service.is_orphaned(node)) else {
                return Ok(None);
            };
            if node.entry.is_revoked && !must_write {
                return Ok(Some(node));
            }
            // The write may arrive long before its answer. Meanwhile the node must not be cleaned
            // up as expired.
            self.registry.change(lock, |record| {
                record.keep_until = record.keep_until.max(Time::after(lock.ttl));
            });
            if let Some(node) = self
                .service
                .update(lock, &node, &node.entry.renewed(lock))
                .await?
            {
                return Ok(Some(node));
            }
            // An earlier write may have had no answer.
            known = self
                .nodes_of(lock)
                .await?
                .into_iter()
                .find(|found| found.is_same(&node));
        }
        Err(lost_races())
    }

    pub(super) async fn release_one(&self, lock: &Lock<'_>) -> Result<Released> {
        self.keep_for_result(lock);
        let record = self.registry.get(lock).unwrap_or_default();
        let held = match &record.node {
            None if record.doubt.is_none() => false,
            Some(node)
                if record.doubt.is_none() && self.remove_own(lock, node, &record).await? =>
            {
                self.holds_by(node, &record)
            }
            _ => Box::pin(self.remove_all(lock, &record)).await?,
        };
        let settled = record
            .doubt
            .is_none_or(|since| self.service.is_settled(since));
        self.registry.remove_if(lock, |record| {
            record.clear_node();
            record.keep_until = record.keep_until.min(Time::after(lock.ttl));
            settled
        });
        Ok(Released {
            held: held || self.is_saved(lock).await?,
            settled,
        })
    }

    /// Removes every node with the caller's token. Returns whether it held the lock by one of them.
    async fn remove_all(&self, lock: &Lock<'_>, record: &Record) -> Result<bool> {
        let mut held = false;
        for _ in 0..MAX_ROUNDS {
            let mut is_complete = true;
            for node in self.nodes_of(lock).await? {
                let is_removed = self.remove_own(lock, &node, record).await?;
                held |= is_removed && self.holds_by(&node, record);
                is_complete &= is_removed;
            }
            if is_complete {
                return Ok(held);
            }
        }
        Err(lost_races())
    }

    async fn remove_own(&self, lock: &Lock<'_>, node: &Node, record: &Record) -> Result<bool> {
        let save = lock.save.filter(|_| self.holds_by(node, record));
        self.service.remove(&Lock { save, ..*lock }, node).await
    }

    fn holds_by(&self, node: &Node, record: &Record) -> bool {
        record
            .granted()
            .is_some_and(|granted| granted.is_same(node))
            && !self.service.is_orphaned(node)
    }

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

    /// Whether the lock has a result, and an earlier request has saved it.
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

    /// Saves a result whose lock has ended, by taking and releasing the lock once more. Waiters
    /// give way, or they would repeat the work.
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
        try_join_all(
            view.nodes
                .iter()
                .map(|node| self.service.remove(plain, node)),
        )
        .await?;
        self.lock_and_save(lock).await
    }

    /// Saves a result if its key is free and has none.
    async fn lock_and_save(&self, lock: &Lock<'_>) -> Result<bool> {
        let plain = &Lock {
            mode: LockMode::Exclusive,
            idempotent: true,
            ..*lock
        };
        let is_ours = matches!(
            self.attempt(plain, &OnRefusal::Leave).await?.0,
            Acquired::Granted(_)
        );
        Ok(is_ours && self.release_one(lock).await?.held)
    }

    /// A node stays while its result is unsaved, because it keeps others from repeating the work.
    fn keep_for_result(&self, lock: &Lock<'_>) {
        if let Some(save) = lock.save.filter(|_| !is_mark(lock.key)) {
            self.registry
                .change(lock, |record| record.keep_until = Time::after(save.keep));
        }
    }
}
