//! A single attempt to acquire one key.
//!
//! A caller that has no node first tries [`Service::create_first`], which is enough to acquire a
//! free key. If that doesn't succeed, or if the caller is a waiter, the attempt starts from a view
//! of the key and repeats these steps:
//!
//! 1. Find the caller's node in the view. A caller without a node is treated as last in the queue.
//! 2. If the view contains a saved result, remove the caller's node and return the result.
//! 3. If the nodes ahead admit the caller, acquire the lock. A caller that has a node rewrites it
//!    as a holder's node. A caller without a node appends one and starts over, because another
//!    caller may have appended its own first.
//! 4. If any nodes ahead can be evicted, remove them, read the key again, and start over.
//! 5. Return a refusal. [`OnRefusal`] determines whether the caller keeps a node in the queue.
//!
//! If a write loses its compare-and-swap, the attempt also reads the key again and starts over. It
//! runs for at most [`MAX_ROUNDS`] rounds.
//!
//! Step 3 is safe even if the view is stale. No node can move ahead of an existing one, so the
//! caller's node stays admitted for as long as it exists, and the write proves that it still
//! exists.
//!
//! # Reservations
//!
//! A writer that uses `retry` has no node between its attempts, so overlapping readers could starve
//! it. To prevent this, it leaves a *reservation* at step 5. A reservation is a waiter's node with
//! a short ttl, and new readers that arrive behind it are refused.
//!
//! A caller that the reservation isn't meant to block, such as another writer, evicts it at step 4.
//! A caller that uses the same store instance and the same mode may instead adopt the reservation
//! as its own node at step 1. This is safe because step 3 writes the node with a compare-and-swap,
//! so only one caller can succeed.

use std::time::Duration;

use futures_util::future::try_join_all;

use super::registry::CallerState;
use super::{CoordinatedStore, Entry, EntryState, First, Node, Service, View, rules};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::store::{Acquired, Grant, Lock, StoreError};

/// The limit on the rounds of a compare-and-swap loop.
pub(super) const MAX_ROUNDS: usize = 12;

/// Which node, if any, a refused caller leaves in the queue.
pub(super) enum OnRefusal {
    /// No node.
    Leave,
    /// A [reservation](Entry::reserves), which stops overlapping holders from starving a caller
    /// that retries. It is created only if the holders use a shared mode that differs from the
    /// caller's mode. A reservation is never renewed, and remains even if its call is dropped.
    Reserve(Entry),
    /// A waiter's node, which later attempts keep alive.
    Wait(Entry),
}

/// The outcome of an attempt, before a fencing token is added. For a refusal, the duration says
/// when to read the queue again. The caller needs this timer because no watch event fires when a
/// node ahead becomes evictable.
type Decision = (Acquired, Duration);

/// The outcome of one round of an attempt.
enum Step {
    End(Decision),
    /// Start another round with this view. `is_fresh` is set if the caller has just created a
    /// holder's node. In that case, the lock can be granted without writing the node again.
    Again {
        view: View,
        is_fresh: bool,
    },
}

impl<S: Service> CoordinatedStore<S> {
    /// Makes one attempt to acquire `lock`. Never saves a result.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the registry keeps a record of any node that it may have created.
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
            && known.unanswered_since.is_none()
            && !matches!(on_refusal, OnRefusal::Wait(_));

        let decision = self.decide(lock, on_refusal, is_new).await;
        self.registry.end(attempt);
        decision
    }

    /// Fetches the key's state, and repeats `step` until the attempt has an outcome.
    ///
    /// `is_new` means that the caller isn't a waiter, has no node, and has no unanswered request
    /// that might have created a node. Such a caller first tries the fast path,
    /// `Service::create_first`.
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
                First::Created(node) => {
                    let grant = Grant {
                        fencing_token: None,
                        contended: false,
                    };
                    return Ok(self.grant(lock, node, grant));
                }
                First::Found(view) => view,
            }
        } else {
            self.service.read(lock).await?
        };

        let mut is_fresh = false;
        for _ in 0..MAX_ROUNDS {
            // Box the slow path to keep the future of an uncontended lock small.
            (view, is_fresh) = match boxed(self.step(lock, on_refusal, view, is_fresh)).await? {
                Step::End(decision) => return Ok(decision),
                Step::Again { view, is_fresh } => (view, is_fresh),
            };
        }

        Err(lost_races())
    }

    /// Runs one round of the steps in the module's documentation.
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
        self.registry.change(lock, |caller| caller.found(own));

        if let Some(result) = view.result.take() {
            return self
                .leave(lock, own, (Acquired::Done(result), Duration::ZERO))
                .await;
        }

        debug_assert!(
            position <= view.nodes.len(),
            "the caller's position must not be past the end of the queue"
        );
        let ahead = view.nodes.get(..position).unwrap_or_default();
        let remaining = self.observations.remaining(lock.key, ahead, Time::now());
        let entries: Vec<_> = ahead
            .iter()
            .map(|node| &node.entry)
            .zip(remaining)
            .collect();

        let Some(refusal) = rules::refusal(&entries, lock.mode) else {
            // A node that we just created normally needs no second write. However, a delayed
            // request can leave two nodes with our token. `own` might then be the older node, whose
            // ttl started earlier, so have `take` rewrite it to restart the ttl.
            let is_fresh = is_fresh && view.nodes.iter().filter(is_ours).count() == 1;
            return self.take(lock, own, &view, is_fresh).await;
        };

        let obstacles: Vec<_> = entries
            .iter()
            .copied()
            .filter(|(entry, _)| !rules::may_pass(entry, lock.mode))
            .collect();
        // Evict reservations only if nothing else blocks the caller.
        let passes = rules::refusal(&obstacles, lock.mode).is_none();

        // Also evict any node ahead that has our token. It is left over from an earlier session.
        let evicted = ahead.iter().zip(&entries).filter(|(node, (entry, left))| {
            left.is_zero() || is_ours(node) || passes && rules::may_pass(entry, lock.mode)
        });
        if !try_join_all(evicted.map(|(node, _)| self.service.remove(lock, node)))
            .await?
            .is_empty()
        {
            return self.read_again(lock).await;
        }

        let refused = (Acquired::Refused(refusal), time_to_recheck(&entries));
        match on_refusal {
            OnRefusal::Wait(entry) => self.enqueue(lock, own, entry, &view, refused).await,
            OnRefusal::Reserve(entry) if rules::is_shared_by_others(&entries, lock.mode) => {
                let may_reserve = self.observations.may_reserve(lock.key, &view.nodes);
                match own {
                    None if may_reserve => self.append(lock, entry, &view).await,
                    // Keep the reservation until its ttl ends, without renewing it.
                    Some(node) if self.age(lock).is_some_and(|age| age < node.entry.ttl) => {
                        Ok(Step::End(refused))
                    }
                    _ => self.leave(lock, own, refused).await,
                }
            }
            _ => self.leave(lock, own, refused).await,
        }
    }

    /// Finds a reservation that the caller can adopt as its own node, which moves the caller ahead
    /// of any waiters behind that reservation.
    ///
    /// The reservation must have been made by another caller of this store for the same kind of
    /// mode, and must be close enough to the front of the queue to acquire the lock.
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
                // Check that this store made the reservation. The registry contains only this
                // store's callers.
                && self.registry.get(&Lock { token: &node.entry.token, ..*lock }).is_some()
                && !self.service.is_orphaned(node)
        })
    }

    /// Returns the time since the caller's node was last written.
    fn age(&self, lock: &Lock<'_>) -> Option<Duration> {
        self.registry.get(lock).map(|caller| caller.written.age())
    }

    /// Acquires the lock once the view shows that the caller is admitted. The write proves that the
    /// caller's node still exists, and restarts its ttl. If `is_fresh` is set, the node has just
    /// been written and needs no second write.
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
            Some(node) => {
                let grant = Grant {
                    fencing_token: None,
                    contended,
                };
                Ok(Step::End(self.grant(lock, node, grant)))
            }
            None => self.read_again(lock).await,
        }
    }

    /// Appends a node for a refused waiter, or keeps the waiter's node alive.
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

        // Every watch event triggers an attempt. To avoid a write each time, refresh an unchanged
        // node only after a quarter of its ttl has passed.
        if node.entry != *entry || self.age(lock).is_none_or(|age| age > node.entry.ttl / 4) {
            let Some(node) = self.service.update(lock, node, entry).await? else {
                return self.read_again(lock).await;
            };
            self.registry.change(lock, |caller| caller.wrote(node));
        }

        Ok(Step::End(end))
    }

    /// Removes the caller's node, if it has one, and ends the attempt with `end`.
    async fn leave(&self, lock: &Lock<'_>, own: Option<&Node>, end: Decision) -> Result<Step> {
        if let Some(node) = own {
            if !self.service.remove(lock, node).await? {
                return self.read_again(lock).await;
            }
            self.registry.change(lock, CallerState::clear_node);
        }

        Ok(Step::End(end))
    }

    /// Appends a node containing `entry`, and starts another round with the updated queue.
    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Result<Step> {
        let (is_created, view) = self
            .create(lock, self.service.append(lock, entry, seen))
            .await?;
        if let Some(node) = view.nodes.iter().find(|node| node.entry.is_of(lock)) {
            self.registry
                .change(lock, |caller| caller.wrote(node.clone()));
        }

        Ok(Step::Again {
            view,
            is_fresh: is_created && !entry.waits(),
        })
    }

    async fn read_again(&self, lock: &Lock<'_>) -> Result<Step> {
        Ok(Step::Again {
            view: self.service.read(lock).await?,
            is_fresh: false,
        })
    }

    /// Sends a request that creates a node. The registry records the request as unanswered until
    /// the reply arrives.
    async fn create<T>(
        &self,
        lock: &Lock<'_>,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let earlier = self
            .registry
            .begin_create(lock, |used| self.service.charge(lock.key, used))?;
        let answer = request.await;

        // Once the reply has arrived, restore `unanswered_since` to its previous value. Don't clear
        // it, because an earlier request may still be unanswered.
        if !answer.as_ref().is_err_and(StoreError::is_unanswered) {
            self.registry
                .change(lock, |caller| caller.unanswered_since = earlier);
        }

        answer
    }

    /// Records that the caller holds the lock through `node`.
    fn grant(&self, lock: &Lock<'_>, node: Node, grant: Grant) -> Decision {
        self.registry.change(lock, |caller| {
            caller.wrote(node);
            caller.is_granted = true;
        });

        (Acquired::Granted(grant), Duration::ZERO)
    }
}

/// Returns the error for a compare-and-swap loop that has used up its rounds.
pub(super) fn lost_races() -> StoreError {
    StoreError::transient(format!(
        "gave up after other callers modified the lock {MAX_ROUNDS} times during a single request"
    ))
}

/// Returns how long a refused caller waits before it reads the queue again. `ahead` contains the
/// entries before the caller's own, each with its remaining time.
fn time_to_recheck(ahead: &[(&Entry, Duration)]) -> Duration {
    // We measure a node's ttl from when we first see its current version. Read three times per ttl,
    // so that we notice a holder's last renewal at most a third of its ttl late.
    let recheck = |(entry, left): &(&Entry, Duration)| {
        if entry.ttl.is_zero() {
            *left
        } else {
            (entry.ttl / 3).min(*left)
        }
    };
    ahead.iter().map(recheck).min().unwrap_or_default()
}
