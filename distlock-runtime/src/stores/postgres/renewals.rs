//! Renewals that wait for a connection share one statement. On a slow server, more would come due than the connections can serve.

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::oneshot;

use super::answers::column;
use super::connection::Connection;
use super::limits::{Limits, RENEWAL_LOCK_TIMEOUT};
use super::queries::Query;
use crate::gauge::Gauge;
use crate::options::COMMAND_TIMEOUT;
use crate::store::{Renewed, StoreError};
use crate::sync::Mutex;

/// What came of each lock, in their order, unless the whole statement has failed.
pub(super) type Outcomes = Result<Vec<Result<Renewed, StoreError>>, StoreError>;

/// The renewals of one pool.
#[derive(Default)]
pub(super) struct Renewals {
    waiting: Mutex<Vec<(Renewal, oneshot::Sender<Outcomes>)>>,
    in_flight: Gauge,
}

#[derive(Default)]
pub(super) struct Renewal {
    pub(super) keys: Vec<String>,
    pub(super) tokens: Vec<String>,
    pub(super) ttls: Vec<i64>,
    pub(super) has_shared_locks: bool,
}

impl Renewals {
    /// Adds a renewal to those that wait for a connection.
    pub(super) fn join(&self, renewal: Renewal) -> oneshot::Receiver<Outcomes> {
        let (sender, answer) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        waiting.retain(|(_, answer)| !answer.is_closed());
        waiting.push((renewal, sender));
        answer
    }

    pub(super) async fn send_waiting(&self, connection: &Connection, query: &Query, time: Duration) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let mut all = Renewal::default();
        let mut members = Vec::new();
        for (renewal, answer) in waiting.into_iter().filter(|(_, answer)| !answer.is_closed()) {
            members.push((renewal.keys.len(), answer));
            all.keys.extend(renewal.keys);
            all.tokens.extend(renewal.tokens);
            all.ttls.extend(renewal.ttls);
            all.has_shared_locks |= renewal.has_shared_locks;
        }
        if members.is_empty() {
            return;
        }
        let mut outcomes = self.send(connection, query, all, time).await.map(Vec::into_iter);
        for (count, answer) in members {
            drop(answer.send(outcomes.as_mut().map(|all| all.take(count).collect()).map_err(|error| error.clone())));
        }
    }

    pub(super) async fn send(
        &self,
        connection: &Connection,
        query: &Query,
        renewal: Renewal,
        mut time: Duration,
    ) -> Outcomes {
        let _counted = self.in_flight.count();
        if self.in_flight.get() > 1 {
            // If all connections are dead, one has to be given up in time, for the ping that finds out.
            time = (time / 2).min(COMMAND_TIMEOUT);
        }
        let Renewal { keys, tokens, ttls, has_shared_locks } = renewal;
        let limits = Limits { time, lock_timeout: RENEWAL_LOCK_TIMEOUT };
        let rows = connection.ask(query, &[&keys, &tokens, &ttls, &has_shared_locks], limits).await?;
        // The places of the renewed locks, counted from 1, and the negative places of the revoked ones.
        let places = HashSet::<i64>::from_iter(column(&rows)?);
        let outcome = |place: i64| {
            if places.contains(&place) {
                Ok(Renewed::Extended)
            } else if places.contains(&-place) {
                Err(StoreError::revoked())
            } else {
                Ok(Renewed::Lost)
            }
        };
        Ok((1..).take(keys.len()).map(outcome).collect())
    }
}
