//! Follows a cluster's redirects for one request.
//!
//! The caller sends its command to [`Redirects::node`] and passes any error to
//! [`Redirects::follow`], repeating until `follow` returns `false`:
//!
//! - `MOVED` updates the slot map and selects the named node.
//! - `ASK` selects the named node with `ASKING`, without changing the map.
//! - `TRYAGAIN` and `CLUSTERDOWN` cause a backoff, after which the slot's owner is selected again.
//!
//! All attempts share one deadline. Redirects to nodes that the cluster doesn't know are not
//! followed.

use std::error::Error;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use redis::RedisError;

use super::{Cluster, Server};
use crate::base::clock::Time;
use crate::builtin::Result;
use crate::builtin::net::url::Host;
use crate::builtin::redis::protocol::error_reply::code_of;
use crate::builtin::redis::protocol::errors::is_non_local;
use crate::store::{Cause, Lock, StoreError};

/// The number of redirects that are followed without a backoff. One redirect is usually enough, but
/// two nodes may briefly redirect to each other.
const MAX_INSTANT_REDIRECTS: u32 = 4;

/// The maximum number of consecutive `MOVED` and `ASK` redirects that a command follows.
const MAX_REDIRECTS: u32 = 100;

/// The routing state of one command.
pub(super) struct Redirects<'a> {
    cluster: &'a Cluster,
    slot: u16,
    node: Arc<Server>,
    followed: u32,
    /// Whether an earlier attempt may have run even though it returned an error.
    may_be_done: bool,
    /// Whether the last redirect said that the slot is migrating.
    is_migrating: bool,
    /// The deadline for all attempts.
    until: Time,
}

/// An error reply that says where or when to resend a command.
pub(super) enum Redirect {
    /// Another node now owns the slot.
    Moved(Host),
    /// The slot is migrating to another node, which may already have the command's keys.
    Ask(Host),
    /// The slot is migrating, and the command's keys are split between the two nodes.
    TryAgain,
    /// No node owns the slot, or the cluster has lost its majority.
    Down,
}

impl Redirect {
    /// Returns the redirect in an error, if there is one.
    pub(super) fn of(error: &StoreError) -> Option<Redirect> {
        // The request's token has been released, so the request must not be resent.
        if error.is_unsettled() {
            return None;
        }
        if error.is(Cause::LockIsHere) {
            return Some(Redirect::TryAgain);
        }

        let error: &RedisError = error.source()?.downcast_ref()?;
        let address = || {
            error
                .redirect_node()
                .and_then(|(address, _)| Host::parse(address))
        };
        match code_of(error)? {
            "MOVED" => address().map(Redirect::Moved),
            "ASK" => address().map(Redirect::Ask),
            "TRYAGAIN" => Some(Redirect::TryAgain),
            "CLUSTERDOWN" | "MASTERDOWN" => Some(Redirect::Down),
            _ if is_non_local(error) => Some(Redirect::TryAgain),
            _ => None,
        }
    }
}

impl<'a> Redirects<'a> {
    /// Starts routing a command by looking up the owner of the first lock's slot. `search` is the
    /// timeout for the lookup. The lock's own timeout starts once the owner is found.
    pub(super) async fn begin(
        cluster: &'a Cluster,
        locks: &[Lock<'_>],
        search: Duration,
    ) -> Result<Self> {
        let lock = locks
            .first()
            .ok_or_else(|| StoreError::permanent("the request contains no locks"))?;
        let slot = cluster.slot(lock.key);
        let node = cluster.owner(slot, search).await?;
        Ok(Redirects {
            cluster,
            slot,
            node,
            followed: 0,
            may_be_done: false,
            is_migrating: false,
            until: Time::after(lock.timeout),
        })
    }

    /// Like [`begin`](Self::begin), but the time spent looking up the slot's owner counts toward
    /// the lock's timeout.
    pub(super) async fn within(cluster: &'a Cluster, lock: &Lock<'_>) -> Result<Self> {
        let until = Time::after(lock.timeout);
        Ok(Redirects {
            until,
            ..Redirects::begin(cluster, from_ref(lock), lock.timeout).await?
        })
    }

    /// Returns the node to send the command to.
    pub(super) fn node(&self) -> &Server {
        &self.node
    }

    /// Returns a copy of the lock whose timeout is the time left until the deadline.
    pub(super) fn in_time<'l>(&self, lock: &Lock<'l>) -> Lock<'l> {
        Lock {
            timeout: self.left(),
            ..*lock
        }
    }

    /// Handles the error of an attempt. Returns `true` if the caller should resend the command to
    /// [`node`](Self::node).
    pub(super) async fn follow(&mut self, error: &StoreError) -> bool {
        self.may_be_done |= error.is_unanswered();
        let Some(redirect) = Redirect::of(error) else {
            // The node may have failed over.
            if error.is_transient() {
                self.cluster.refresh_soon();
            }
            return false;
        };

        self.followed += 1;
        self.is_migrating = matches!(redirect, Redirect::Ask(_) | Redirect::TryAgain);
        let next = match redirect {
            Redirect::Moved(address) => self
                .known(address)
                .await
                .map(|address| self.cluster.move_slot(self.slot, &address)),
            Redirect::Ask(address) => self
                .known(address)
                .await
                .map(|address| Arc::new(self.cluster.node_at(&address).asking())),
            Redirect::TryAgain => {
                self.owner_after(Duration::from_millis(fastrand::u64(5..20)))
                    .await
            }
            Redirect::Down => {
                self.cluster.refresh_soon();
                self.owner_after(Duration::from_millis(fastrand::u64(50..100)))
                    .await
            }
        };
        let Some(next) = next else { return false };
        self.node = next;

        if self.followed > MAX_INSTANT_REDIRECTS {
            tokio::time::sleep(Duration::from_millis(fastrand::u64(5..20)).min(self.left())).await;
        }
        self.followed <= MAX_REDIRECTS && !self.left().is_zero()
    }

    /// Returns a redirect's address if it belongs to our cluster, refreshing the topology if
    /// necessary. Without this check, a node that has joined another cluster would redirect us to
    /// that cluster.
    async fn known(&self, mut address: Host) -> Option<Host> {
        // An empty host name refers to the host that sent the redirect.
        if address.name.is_empty() {
            address.name = Host::parse(self.node.address()).map_or_default(|own| own.name);
        }

        if self.cluster.knows(&address) {
            return Some(address);
        }

        self.cluster
            .refresh_all(Duration::ZERO, self.left())
            .await
            .ok()?;
        self.cluster.knows(&address).then_some(address)
    }

    /// Converts the outcome of the last attempt to the final result. An unresolved `MOVED`, `ASK`
    /// or `TRYAGAIN` becomes a descriptive error. If an earlier attempt may have run, any error is
    /// marked as unanswered.
    pub(super) fn end<T>(&self, answer: Result<T>) -> Result<T> {
        answer.map_err(|error| {
            let index = error.index();
            let slot = self.slot;
            let migrating = || {
                format!(
                    "slot {slot} is migrating between cluster nodes, so the requested keys \
                    may be split across both nodes: {error}"
                )
            };
            let error = match Redirect::of(&error) {
                Some(Redirect::Ask(_) | Redirect::TryAgain) => StoreError::transient(migrating()),
                // The last attempt timed out while the slot was migrating. Report the migration as
                // the cause, because the earlier retries left too little time for this attempt.
                None if self.is_migrating
                    && error.is_unanswered()
                    && !error.is_interrupted()
                    && !error.is_unsettled() =>
                {
                    StoreError::unanswered(migrating())
                }
                Some(Redirect::Moved(address)) => StoreError::transient(format!(
                    "the cluster's nodes disagree about which node serves slot {slot}: {} \
                     redirected the request to {address}, which doesn't claim that slot",
                    self.node.address()
                )),
                _ => error,
            };

            if self.may_be_done {
                error.after_unanswered().at(index)
            } else {
                error
            }
        })
    }

    /// Sleeps for `pause`, and then returns the slot's owner.
    async fn owner_after(&mut self, pause: Duration) -> Option<Arc<Server>> {
        // Reset the redirect count, so that only the deadline limits these retries. A migration or
        // failover will eventually finish.
        self.followed = 0;
        tokio::time::sleep(pause.min(self.left())).await;
        self.cluster.owner(self.slot, self.left()).await.ok()
    }

    fn left(&self) -> Duration {
        self.until.remaining()
    }
}
