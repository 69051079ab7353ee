//! Redlock, which keeps locks on several independent servers. See
//! <https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>.
//!
//! A lock is held as long as a majority of the servers stores its value. Any two majorities share a
//! server, and a server stores only one value per key. Two callers therefore can't hold the same
//! lock unless a server loses a value early. The lock manager measures the lease from before the
//! request was sent, which accounts for the time that the vote takes. Only exclusive locks are
//! supported, and there is no queue and no saved results.
//!
//! # Acquiring
//!
//! 1. Create a value for this attempt (`placement.rs`).
//! 2. Send it to the servers concurrently (`round.rs`, `rpc.rs`). Stop waiting as soon as a
//!    majority has granted the lock, or a majority is no longer possible (`quorum.rs`).
//! 3. If a fencing token is needed, take the highest one that the servers issued and store it on a
//!    majority. Any later majority overlaps with this one, and will therefore issue a higher token.
//! 4. If the attempt fails, delete its value wherever it may exist. If any server hasn't confirmed
//!    the deletion, the outcome reports this, and the lock manager releases the lock again later.
//!
//! # Renewing and releasing
//!
//! Renewals and releases go to the servers on which a value may exist, and report the outcome for
//! each lock as soon as a majority agrees. The other servers are treated as not having the lock.
//! After a renewal, the value is also set on the servers that don't have it, so that a lock
//! survives when servers fail one after another.
//!
//! Requests to slow servers keep running after the call returns, and their replies are still
//! recorded.

mod rpc;
mod node;
mod operator;
mod placement;
mod quorum;
mod request;
mod round;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};

use self::node::Node;
use self::placement::Placements;
use self::quorum::{AcquireVotes, Tally, Verdict, Votes};
use self::request::{Request, by_lock};
use self::round::Round;
use super::list::{about, list};
use super::scan::Scans;
use super::server::Server;
use super::store::MAX_IN_FLIGHT;
use crate::FencingToken;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::protocol::name::Pattern;
use crate::builtin::redis::protocol::scripts::{REVOKE, STATUS};
use crate::builtin::redis::transport::client::Setup;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Finding, Grant, Holder, Lock, LockMode, LockStatus,
    OwnedLock, Pages, Refusal, Released, Renewed, Shard, Store, StoreError, Unsupported,
};

/// How long `connect` waits for the remaining servers once a majority is connected.
const GRACE: Duration = Duration::from_millis(250);

/// The maximum number of servers in a Redlock.
pub(crate) const MAX_SERVERS: usize = 64;

/// The store that keeps locks on several independent servers.
pub(crate) struct Redlock {
    nodes: Vec<Arc<Node>>,
    placements: Placements,
    setup: Arc<Setup>,
}

impl fmt::Debug for Redlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Redlock over ")?;
        f.debug_list().entries(&self.nodes).finish()
    }
}

impl Store for Redlock {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let only_exclusive = "Redlock supports only exclusive locks, because no single server \
            knows all the holders; remove `mode` and `permits`, or use a single server, Sentinel \
            or a cluster";
        let (option, reason) = match lock.mode {
            LockMode::Exclusive if lock.idempotent => (
                "idempotent",
                "Redlock can't save a result and release the lock atomically; use a single \
                 server, Sentinel or a cluster",
            ),
            LockMode::Exclusive => return self.setup.identity.check(lock),
            LockMode::Read => ("mode", only_exclusive),
            LockMode::Permits(_) => ("permits", only_exclusive),
        };
        Err(Unsupported {
            option,
            reason: reason.to_owned(),
        })
    }

    /// Connects to all servers, and succeeds if a majority is reachable. The remaining servers have
    /// an extra [`GRACE`] to connect. A server that is down joins later, when it comes back.
    fn connect(&self) -> Boxed<'_, Result<()>> {
        boxed(async move {
            let mut round = Round::with_all(&self.nodes, |_| true, |node, _| rpc::connect(node));
            let mut count = self.votes();
            while count.verdict() != Verdict::Yes {
                match round.next().await {
                    Some((node, answer)) => count.add(node, answer.map(|()| true)),
                    None => return Err(count.unanswered(&self.nodes).nothing_done()),
                }
            }

            let rest = async { while round.next().await.is_some() {} };
            // A majority is already connected, so ignore a timeout.
            let _ = tokio::time::timeout(GRACE, rest).await;
            Ok(())
        })
    }

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        let shard = Shard {
            has_bare_keys: self.setup.identity.is_bare(),
            has_polling_standbys: true,
            ..Shard::new(0, MAX_IN_FLIGHT)
        };

        Capabilities::standalone(self).with_shard(shard)
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<()>> {
        boxed(async move {
            let mut pings = FuturesUnordered::new();
            let mut count = self.votes();
            for node in &self.nodes {
                pings.push(boxed(
                    async move { (node.index, node.server.ping(&lock).await) },
                ));
            }

            while let Some((node, answer)) = pings.next().await {
                count.add(node, answer.map(|()| true));
                if count.verdict() == Verdict::Yes {
                    return Ok(());
                }
            }
            Err(count.unanswered(&self.nodes).nothing_done())
        })
    }

    /// Acquires all locks on a majority of the servers. Each server grants all of them, or none.
    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired>> {
        boxed(async move {
            if let [lock] = locks
                && lock.expects_refusal
                && let Some(remaining) = boxed(self.busy_for(lock)).await
            {
                return Ok(Acquired::Refused(Refusal::by_another_caller(remaining)));
            }

            let requests = Request::begin(&self.placements, locks);
            let ask = |node, ready| rpc::acquire(node, requests.clone(), ready);
            let mut round = Round::begin(&self.nodes, |_| true, ask);

            let mut votes = AcquireVotes::new(self.votes());
            // The round defers disconnected and unresponsive servers, and `round.next()` contacts
            // them once the other servers have replied. If any server refused the lock, stop
            // without contacting the deferred servers.
            while votes.count.verdict() == Verdict::Open
                && (round.is_waiting() || votes.wants_more())
                && let Some((node, answer)) = round.next().await
            {
                votes.add(node, answer);
            }

            // Record the replies that have arrived already, so that a rollback skips the servers
            // that have refused.
            round.drain_ready();

            let outcome = if votes.count.verdict() == Verdict::Yes {
                // Without a queue, we can't tell whether other callers are waiting, so assume that
                // they are.
                let grant = |fencing_token| {
                    Acquired::Granted(Grant {
                        fencing_token,
                        contended: true,
                    })
                };
                self.raise(&requests, &votes.minted).await.map(grant)
            } else {
                for node in &round.deferred {
                    votes.count.not_asked(node.index);
                }
                votes.refusal(&self.nodes)
            };

            if let Ok(Acquired::Granted(grant)) = &outcome {
                for request in &*requests {
                    request.value.grant();
                }
                self.setup.identity.observe(grant.fencing_token);
                return outcome;
            }

            let is_last = outcome.as_ref().is_err_and(|error| !error.is_transient());
            self.roll_back(&requests, is_last).await;

            // Check whether every lock is known to be gone from all servers. Don't stop at the
            // first `false`, because `is_settled` also removes such locks from `placements`.
            let mut settled = true;
            for lock in locks {
                settled &= self.placements.is_settled(lock);
            }

            match outcome {
                Ok(Acquired::Refused(refusal)) => Ok(Acquired::Refused(Refusal {
                    unsettled: !settled,
                    ..refusal
                })),
                Err(error) if settled => Err(error.nothing_done()),
                outcome => outcome,
            }
        })
    }

    /// Renews each lock that is still held on a majority of the servers.
    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        boxed(async move {
            // Cap the timeout at a quarter of the ttl. If one server's connection is dead, the
            // renewal still reaches a quorum, so only a timeout reveals the problem. The connection
            // must be replaced before the next renewal, or that server's copy of the lock will
            // expire.
            let locks: &Vec<_> = &locks
                .iter()
                .map(|lock| Lock {
                    timeout: lock.timeout.min(lock.ttl / 4),
                    ..*lock
                })
                .collect();

            let requests = Request::about(locks, |lock| self.placements.holding(lock));
            let ask = |node, _| rpc::renew(node, requests.clone());
            let mut round = Round::with_all(&self.nodes, |node| may_exist(&requests, node), ask);

            let mut extended = Vec::new();
            let renewed = |index: usize, held: Result<bool>| {
                // Treat the lock as revoked if any server says so. Other servers may have an
                // unrevoked copy, if `set_missing` wrote it just after the revocation.
                if requests
                    .iter()
                    .any(|request| request.index == index && request.value.is_revoked())
                {
                    return answer(index, Err(StoreError::revoked()));
                }

                if let (Ok(true), Some(lock)) = (&held, locks.get(index)) {
                    extended.push(*lock);
                }
                let renewed = |held| {
                    if held {
                        Renewed::Extended
                    } else {
                        Renewed::Lost
                    }
                };
                answer(index, held.map(renewed));
            };

            self.decide(&requests, locks.len(), &mut round, renewed)
                .await;
            self.set_missing(&extended).await;
        })
    }

    /// Deletes all values of the locks, wherever they may exist.
    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        boxed(async move {
            let requests = Request::about(locks, |lock| self.placements.close(lock));
            let ask = |node, _| rpc::release(node, requests.clone());
            let mut round = Round::begin(&self.nodes, |node| may_exist(&requests, node), ask);

            let released = |index: usize, held: Result<bool>| {
                let settled = locks
                    .get(index)
                    .is_some_and(|lock| self.placements.is_settled(lock));
                answer(index, held.map(|held| Released { held, settled }));
            };
            self.decide(&requests, locks.len(), &mut round, released)
                .await;
        })
    }

    /// Issues a fencing token for a lock that is still held on a majority of the servers.
    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<FencingToken>>> {
        boxed(async move {
            let requests = Request::about(&[lock], |lock| self.placements.holding(lock));
            let mut round = Round::with_all(
                &self.nodes,
                |_| true,
                |node, _| rpc::mint(node, requests.clone()),
            );

            let mut count = self.votes();
            let mut minted = BTreeSet::new();
            while !count.is_decided()
                && let Some((node, answer)) = round.next().await
            {
                if let Ok(Some(token)) = answer {
                    minted.insert(token);
                }
                count.add(node, answer.map(|token| token.is_some()));
            }

            if !count.outcome(&self.nodes)? {
                return Ok(None);
            }

            let token = self.raise(&requests, &minted).await?;
            self.setup.identity.observe(token);
            Ok(token)
        })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus>> {
        boxed(async move { self.inspect(&STATUS, &lock).await })
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        let status =
            move |key: String| async move { self.inspect(&STATUS, &about(&key, timeout)).await };
        let pools = self
            .nodes
            .iter()
            .map(|node| node.server.pool.clone())
            .collect();

        let pages = boxed(async move {
            let servers = boxed(async { Ok(pools) });
            let spare = (self.nodes.len() - 1) / 2;
            let pattern = Pattern {
                prefix,
                suffix: None,
            };
            // Give this listing its own scan. A shared scan lets locks and saved results be listed
            // in one pass, but Redlock doesn't save results.
            let scan = Scans::default()
                .begin(servers, spare, pattern, timeout)
                .await?;
            Ok(list(scan, status))
        });
        Box::pin(pages.try_flatten_stream())
    }

    fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Vec<Holder>>> {
        boxed(async move { Ok(self.inspect(&REVOKE, &lock).await?.holders) })
    }

    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        boxed(async move {
            let servers: Vec<_> = self.nodes.iter().map(|node| &node.server).collect();
            let mut findings = Server::findings_of_all(&servers, timeout).await;
            findings.push(self.setup.identity.layout_finding());
            findings
        })
    }
}

impl Redlock {
    /// Returns the time left on the lease if the lock is held on a majority of the servers. This
    /// only reads, so unlike a failed acquisition, it leaves nothing to roll back on servers that
    /// reply late.
    async fn busy_for(&self, lock: &Lock<'_>) -> Option<Duration> {
        let read = |node, _| rpc::busy_for(node, OwnedLock::new(lock));
        let mut round = Round::begin(&self.nodes, |_| true, read);

        let mut count = self.votes();
        while count.verdict() == Verdict::Open && round.is_waiting() {
            let (node, remaining) = round.next().await?;
            count.add(node, Ok(remaining.is_some()));
            if count.verdict() == Verdict::Yes {
                return remaining;
            }
        }
        None
    }

    pub(crate) fn new(servers: Vec<Server>, setup: Arc<Setup>) -> Redlock {
        let placements = Placements::new(servers.len());
        let nodes = servers
            .into_iter()
            .enumerate()
            .map(|(index, server)| Arc::new(Node::new(index, server)))
            .collect();
        Redlock {
            nodes,
            placements,
            setup,
        }
    }

    fn votes(&self) -> Votes {
        Votes::new(self.nodes.len())
    }

    /// Rolls back a failed attempt by sending a release to the connected servers. Each server runs
    /// the release after the acquisition. Waits for the replies only if `is_last` is set, which
    /// means that the caller won't retry.
    async fn roll_back(&self, requests: &Arc<[Request]>, is_last: bool) {
        // Block new `SET`s of these values before checking which servers may have them. Otherwise,
        // a `SET` could start after the check, and the rollback would miss it.
        for request in requests.iter() {
            request.value.close();
        }

        let ask = |node, _| rpc::release(node, requests.clone());
        let mut round = Round::with_all(
            &self.nodes,
            |node| may_exist(requests, node) && node.server.pool.is_ready(),
            ask,
        );

        round.send().await;
        while is_last && round.next().await.is_some() {}
    }

    /// Stores the highest of the `minted` tokens on a majority of the servers, and returns that
    /// token. Returns `None` if `minted` is empty.
    ///
    /// If a server's clock is more than a day ahead, the other servers reject its token, and the
    /// next highest token is tried.
    async fn raise(
        &self,
        requests: &Arc<[Request]>,
        minted: &BTreeSet<FencingToken>,
    ) -> Result<Option<FencingToken>> {
        for token in minted.iter().rev() {
            let mut count = self.votes();
            let mut round = Round::begin(
                &self.nodes,
                |_| true,
                |node, _| rpc::raise(node, requests.clone(), *token),
            );
            while count.verdict() == Verdict::Open
                && let Some((node, answer)) = round.next().await
            {
                count.add(node, answer);
            }

            if count.outcome(&self.nodes)? {
                return Ok(Some(*token));
            }
        }

        if minted.is_empty() {
            return Ok(None);
        }
        Err(StoreError::transient(
            "the Redlock servers' clocks are more than a day apart; synchronize them",
        ))
    }

    /// Counts a round's replies for each lock, where `locks` is the number of locks. Calls `answer`
    /// once per lock, either as soon as a majority agrees or with an error at the end of the round.
    async fn decide<A, F>(
        &self,
        requests: &[Request],
        locks: usize,
        round: &mut Round<A, Vec<Result<bool>>>,
        mut answer: impl FnMut(usize, Result<bool>),
    ) where
        A: Fn(Arc<Node>, bool) -> F,
        F: Future<Output = Vec<Result<bool>>> + Send + 'static,
    {
        let mut tally = Tally::new(locks, self.nodes.len());
        // No request is sent to a server that is known to have none of the values, so count that
        // server as voting no.
        for node in self.nodes.iter().filter(|node| !may_exist(requests, node)) {
            let absent = vec![Ok(false); locks];
            for (index, held) in tally.add(node.index, absent) {
                answer(index, Ok(held));
            }
        }

        while !tally.is_over()
            && let Some((node, answers)) = round.next().await
        {
            let decided = tally.add(node, by_lock(locks, requests, answers));
            if tally.is_over() {
                // Record any other replies that have arrived. If every server has confirmed a
                // release, the watchdog doesn't have to send the release again.
                round.drain_ready();
            }
            for (index, held) in decided {
                answer(index, Ok(held));
            }
        }

        for (index, error) in tally.rest(&self.nodes) {
            answer(index, Err(error));
        }
    }

    /// Copies held locks to the servers that are missing them. Such a server was unreachable during
    /// the acquisition, never received the request, or restarted without its data.
    ///
    /// Doesn't wait for the replies. The new copies count toward the quorum from the next renewal.
    async fn set_missing(&self, locks: &[Lock<'_>]) {
        let requests = Request::about(locks, |lock| self.placements.holding(lock));
        let is_missing = |node: &Node| {
            requests
                .iter()
                .any(|request| request.value.lacks(node.index))
        };

        let ask = |node, _| rpc::set_missing(node, requests.clone());
        Round::with_all(&self.nodes, |node| is_missing(node) && node.is_ready(), ask)
            .send()
            .await;
    }
}

/// Returns `true` if the value of any request may exist on the server.
fn may_exist(requests: &[Request], node: &Node) -> bool {
    requests
        .iter()
        .any(|request| request.value.may_exist(node.index))
}
