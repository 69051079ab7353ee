//! A service whose primary is found by asking sentinels.

mod query;
mod election;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::ConnectionInfo;
use tokio::sync::watch as latest;
use tokio::time::{Instant, timeout_at};

use self::election::{Predecessor, PrimaryElection, Vote};
use super::client::Setup;
use super::link::Link;
use crate::clock::Time;
use crate::store::Boxed;
use crate::stores::net::dial::handshake;
use crate::stores::net::url::Host;
use crate::stores::{Credentials, Result};

/// For how long the search waits for the other sentinels once it has found a primary. One of them
/// may know a later one. This is many round trips, and passes only if a sentinel is silent, or a
/// server that a sentinel names.
const GRACE: Duration = Duration::from_millis(100);

/// A service: several servers, one of which is the primary, and the sentinels that know which one.
pub(crate) struct Service {
    name: String,
    pub(super) sentinels: Vec<ConnectionInfo>,
    /// The addresses of the sentinels, for messages.
    names: Vec<String>,
    /// The settings of connections to the primary.
    primary: ConnectionInfo,
    setup: Arc<Setup>,
    known: latest::Sender<Option<KnownPrimary>>,
    /// When sentinels were last asked, in nanoseconds.
    confirmed: AtomicU64,
}

/// The primary that was found last.
#[derive(Clone)]
struct KnownPrimary {
    address: Host,
    epoch: u64,
    since: Time,
}

/// A server that was found to be the primary of a service.
#[derive(Clone)]
pub(crate) struct Primary {
    service: Arc<Service>,
    address: Host,
}

/// What came of a question.
enum Event {
    Sentinel(usize, Vote),
    Server(Host, Result<Link>),
}

impl Service {
    /// The address in `primary` doesn't matter.
    pub(crate) fn new(
        name: String,
        sentinels: Vec<ConnectionInfo>,
        primary: ConnectionInfo,
        setup: Arc<Setup>,
    ) -> Service {
        let names = sentinels
            .iter()
            .map(|sentinel| sentinel.addr().to_string())
            .collect();

        Service {
            name,
            sentinels,
            names,
            primary,
            setup,
            known: latest::Sender::default(),
            confirmed: AtomicU64::new(0),
        }
    }

    /// Stands in messages while no address of a primary is known.
    pub(crate) fn describe(&self) -> String {
        format!(
            "the primary of `{}` (sentinels: {})",
            self.name,
            self.names.join(", ")
        )
    }

    /// Asks all sentinels at once, and connects to each server that one of them names. The primary
    /// is the server that says so itself, and that the latest failover has promoted. Each answer
    /// may take `time`. Also returns the connection to the primary.
    pub(crate) async fn find(
        self: &Arc<Self>,
        time: Duration,
        login: Option<&Credentials>,
    ) -> Result<(Primary, Link)> {
        let begin = Time::now();
        let mut election = PrimaryElection::new(self.sentinels.len());
        let mut queries = FuturesUnordered::<Boxed<'_, _>>::new();
        for (index, sentinel) in self.sentinels.iter().enumerate() {
            queries.push(Box::pin(handshake(time, async move {
                Event::Sentinel(index, self.vote_of(sentinel).await)
            })));
        }
        let mut grace = None;
        loop {
            let is_over = queries.is_empty() || grace.is_some_and(|grace| grace <= Instant::now());
            if let Some((address, epoch, link)) =
                election.winner(self.predecessor(begin).as_ref(), is_over)
            {
                self.remember(&address, epoch, begin);
                return Ok((
                    Primary {
                        service: self.clone(),
                        address,
                    },
                    link,
                ));
            }
            let next = match grace.filter(|_| !is_over) {
                Some(grace) => timeout_at(grace, queries.next()).await,
                None => Ok(queries.next().await),
            };
            match next {
                Ok(Some(Some(Event::Sentinel(sentinel, vote)))) => {
                    if let Some(address) = election.vote(sentinel, vote) {
                        queries.push(Box::pin(handshake(time, async move {
                            let link = query::primary(self, &address, login).await;
                            Event::Server(address, link)
                        })));
                    }
                }
                Ok(Some(Some(Event::Server(address, outcome)))) => {
                    election.set_role(&address, outcome);
                }
                Ok(Some(None)) | Err(_) => {}
                Ok(None) => return Err(election.explain(&self.name, &self.names)),
            }
            if grace.is_none() && election.has_primary() {
                grace = Some(Instant::now() + GRACE);
            }
        }
    }

    async fn vote_of(&self, sentinel: &ConnectionInfo) -> Vote {
        match query::sentinel(self, sentinel).await {
            Ok((vote, _)) => vote,
            Err(error) => Vote::Failed(query::failure_of_sentinel(error, sentinel)),
        }
    }

    fn predecessor(&self, begin: Time) -> Option<Predecessor> {
        let known = self.known.borrow();
        known.as_ref().map(|known| Predecessor {
            epoch: known.epoch,
            is_older: known.since < begin,
        })
    }

    fn remember(&self, address: &Host, epoch: u64, begin: Time) {
        self.mark_fresh(begin);
        self.known.send_if_modified(|known| {
            let moved = known.as_ref().is_none_or(|known| known.address != *address);
            *known = Some(KnownPrimary {
                address: address.clone(),
                epoch,
                since: Time::now(),
            });
            moved
        });
    }

    fn mark_fresh(&self, at: Time) {
        self.confirmed.fetch_max(at.as_nanos(), Ordering::Relaxed);
    }

    fn age(&self) -> Duration {
        Time::from_nanos(self.confirmed.load(Ordering::Relaxed)).age()
    }
}

impl Primary {
    pub(crate) fn describe(&self) -> String {
        format!(
            "{}, which sentinels name as the primary of `{}`,",
            self.address, self.service.name
        )
    }

    pub(crate) fn info(&self) -> ConnectionInfo {
        self.address.with_settings(&self.service.primary)
    }
}
