//! One attempt to get one key.

use std::time::Duration;

use futures_util::future::try_join_all;

use super::registry::Record;
use super::{CoordinatedStore, Entry, EntryState, First, Node, Service, View, rules};
use crate::clock::Time;
use crate::store::{Acquired, Grant, Lock, StoreError};
use crate::stores::Result;

/// How often a step is repeated that has lost a race.
pub(super) const MAX_ROUNDS: usize = 12;

/// What a caller leaves in the queue if it is refused.
pub(super) enum OnRefusal {
    Leave,
    /// A reservation, if callers of another mode share the lock. It is never renewed, and outlasts
    /// a call that is dropped.
    Reserve(Entry),
    Wait(Entry),
}

/// The answer, still without a fencing token. A refusal comes with the time after which a node
/// ahead may have expired. No watch tells of that.
type Decision = (Acquired, Duration);

enum Step {
    End(Decision),
    /// A new view, and whether the caller has just created its node as a holder.
    Again(View, bool),
}

impl<S: Service> CoordinatedStore<S> {
    /// # Cancel safety
    ///
    /// The registry knows what a dropped attempt may have left.
    pub(super) async fn attempt(
        &self,
        lock: &Lock<'_>,
        on_refusal: &OnRefusal,
    ) -> Result<Decision> {
        let lock = &Lock {
            save: None,
            ..*lock
        };
        let (attempt, known) = self.registry.begin(lock);
        let is_new = known.node.is_none()
            && known.doubt.is_none()
            && !matches!(on_refusal, OnRefusal::Wait(_));
        let decision = self.decide(lock, on_refusal, is_new).await;
        self.registry.end(attempt);
        decision
    }

    async fn decide(
        &self,
        lock: &Lock<'_>,
        on_refusal: &OnRefusal,
        is_new: bool,
    ) -> Result<Decision> {
        let holding = Entry::holding(lock);
        let mut view = if is_new {
            match self
                .create(lock, self.service.create_first(lock, &holding))
                .await?
            {
                First::Created(node) => return Ok(self.grant(lock, node, false)),
                First::Found(view) => view,
            }
        } else {
            self.service.read(lock).await?
        };
        let mut is_fresh = false;
        for _ in 0..MAX_ROUNDS {
            (view, is_fresh) = match Box::pin(self.step(lock, on_refusal, view, is_fresh)).await? {
                Step::End(decision) => return Ok(decision),
                Step::Again(view, is_fresh) => (view, is_fresh),
            };
        }
        Err(lost_races())
    }

    async fn step(
        &self,
        lock: &Lock<'_>,
        on_refusal: &OnRefusal,
        mut view: View,
        is_fresh: bool,
    ) -> Result<Step> {
        let is_ours = |node: &&Node| node.entry.is_of(lock);
        let own = view
            .nodes
            .iter()
            .enumerate()
            .find(|(_, node)| is_ours(node) && !self.service.is_orphaned(node));
        let own = own.or_else(|| self.usable_reservation(lock, &view.nodes));
        let position = own.map_or(view.nodes.len(), |(position, _)| position);
        let own = own.map(|(_, node)| node);
        self.registry.change(lock, |record| record.found(own));
        if let Some(result) = view.result.take() {
            return self
                .leave(lock, own, (Acquired::Done(result), Duration::ZERO))
                .await;
        }
        let ahead = view.nodes.get(..position).unwrap_or_default();
        let remaining = self.observations.remaining(lock.key, ahead, Time::now());
        let entries: Vec<_> = ahead
            .iter()
            .map(|node| &node.entry)
            .zip(remaining)
            .collect();
        let Some(refusal) = rules::refusal(&entries, lock.mode) else {
            // A late request may have created another node with this token, whose ttl has begun
            // earlier.
            let is_fresh = is_fresh && view.nodes.iter().filter(is_ours).count() == 1;
            return self.take(lock, own, &view, is_fresh).await;
        };
        let obstacles: Vec<_> = entries
            .iter()
            .copied()
            .filter(|(entry, _)| !rules::may_pass(entry, lock.mode))
            .collect();
        let passes = rules::refusal(&obstacles, lock.mode).is_none();
        let evicted = ahead.iter().zip(&entries).filter(|(node, (entry, left))| {
            left.is_zero() || is_ours(node) || passes && rules::may_pass(entry, lock.mode)
        });
        if !try_join_all(evicted.map(|(node, _)| self.service.remove(lock, node)))
            .await?
            .is_empty()
        {
            return self.read_again(lock).await;
        }
        // Looking three times per ttl finds a holder's last renewal soon enough.
        let recheck = |(entry, left): &(&Entry, Duration)| {
            if entry.ttl.is_zero() {
                *left
            } else {
                (entry.ttl / 3).min(*left)
            }
        };
        let refused = (
            Acquired::Refused(refusal),
            entries.iter().map(recheck).min().unwrap_or_default(),
        );
        match on_refusal {
            OnRefusal::Wait(entry) => self.enqueue(lock, own, entry, &view, refused).await,
            OnRefusal::Reserve(entry) if rules::is_shared_by_others(&entries, lock.mode) => {
                let may_reserve = self.observations.may_reserve(lock.key, &view.nodes);
                match own {
                    None if may_reserve => self.append(lock, entry, &view).await,
                    Some(node) if self.age(lock).is_some_and(|age| age < node.entry.ttl) => {
                        Ok(Step::End(refused))
                    }
                    _ => self.leave(lock, own, refused).await,
                }
            }
            _ => self.leave(lock, own, refused).await,
        }
    }

    /// Finds a reservation that another caller of this store has made for the same mode, and whose
    /// turn has come. The caller takes that node over, and so passes the waiters that the
    /// reservation keeps out.
    fn usable_reservation<'a>(
        &self,
        lock: &Lock<'_>,
        nodes: &'a [Node],
    ) -> Option<(usize, &'a Node)> {
        nodes.iter().enumerate().find(|(position, node)| {
            let modes = nodes.iter().take(*position).map(|node| node.entry.mode);
            node.entry.reserves()
                && node.entry.mode.is_like(lock.mode)
                && rules::admitted(modes.chain([lock.mode])) > *position
                // The registry has only the nodes of this store.
                && self.registry.get(&Lock { token: &node.entry.token, ..*lock }).is_some()
                && !self.service.is_orphaned(node)
        })
    }

    /// The time since the caller's node was written.
    fn age(&self, lock: &Lock<'_>) -> Option<Duration> {
        self.registry.get(lock).map(|record| record.written.age())
    }

    /// Takes a lock that the view admits the caller to. A write proves that its node is still
    /// there, and starts the ttl.
    async fn take(
        &self,
        lock: &Lock<'_>,
        own: Option<&Node>,
        view: &View,
        is_fresh: bool,
    ) -> Result<Step> {
        let contended = view
            .nodes
            .iter()
            .any(|node| !node.entry.is_of(lock) && node.entry.state != EntryState::Holds);
        let node = match own {
            None => return self.append(lock, &Entry::holding(lock), view).await,
            Some(node) if is_fresh => Some(node.clone()),
            Some(node) => {
                self.service
                    .update(lock, node, &node.entry.renewed(lock))
                    .await?
            }
        };
        match node {
            Some(node) => Ok(Step::End(self.grant(lock, node, contended))),
            None => self.read_again(lock).await,
        }
    }

    /// Gives a refused caller a position, or keeps it.
    async fn enqueue(
        &self,
        lock: &Lock<'_>,
        own: Option<&Node>,
        entry: &Entry,
        view: &View,
        end: Decision,
    ) -> Result<Step> {
        let Some(node) = own else {
            return self.append(lock, entry, view).await;
        };
        if node.entry != *entry || self.age(lock).is_none_or(|age| age > node.entry.ttl / 4) {
            let Some(node) = self.service.update(lock, node, entry).await? else {
                return self.read_again(lock).await;
            };
            self.registry.change(lock, |record| record.wrote(node));
        }
        Ok(Step::End(end))
    }

    async fn leave(&self, lock: &Lock<'_>, own: Option<&Node>, end: Decision) -> Result<Step> {
        if let Some(node) = own {
            if !self.service.remove(lock, node).await? {
                return self.read_again(lock).await;
            }
            self.registry.change(lock, Record::clear_node);
        }
        Ok(Step::End(end))
    }

    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Result<Step> {
        let (is_created, view) = self
            .create(lock, self.service.append(lock, entry, seen))
            .await?;
        if let Some(node) = view.nodes.iter().find(|node| node.entry.is_of(lock)) {
            self.registry
                .change(lock, |record| record.wrote(node.clone()));
        }
        Ok(Step::Again(view, is_created && !entry.waits()))
    }

    async fn read_again(&self, lock: &Lock<'_>) -> Result<Step> {
        Ok(Step::Again(self.service.read(lock).await?, false))
    }

    /// Sends a request that creates a node. The caller is in doubt until the answer comes.
    async fn create<T>(
        &self,
        lock: &Lock<'_>,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let doubt = self
            .registry
            .begin_create(lock, |used| self.service.charge(lock.key, used))?;
        let answer = request.await;
        if !answer.as_ref().is_err_and(StoreError::is_unanswered) {
            self.registry.change(lock, |record| record.doubt = doubt);
        }
        answer
    }

    fn grant(&self, lock: &Lock<'_>, node: Node, contended: bool) -> Decision {
        self.registry.change(lock, |record| {
            record.wrote(node);
            record.is_granted = true;
        });
        (
            Acquired::Granted(Grant {
                fencing_token: None,
                contended,
            }),
            Duration::ZERO,
        )
    }
}

pub(super) fn lost_races() -> StoreError {
    StoreError::transient(format!(
        "other callers changed the lock {MAX_ROUNDS} times during one request"
    ))
}
