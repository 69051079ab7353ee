//! Renewals that wait for a connection share one statement. On a slow server, more would come due than the connections can serve.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::oneshot;

use super::answers::column;
use super::limits::{Limits, RENEWAL_LOCK_TIMEOUT};
use super::pool::Pooled;
use super::pools::{Pools, Purpose};
use super::queries::Query;
use super::renewal_queue::{Places, Renewal, Renewals};
use crate::options::COMMAND_TIMEOUT;
use crate::store::StoreError;

impl Pools {
    /// Whoever gets a connection first sends all renewals that wait.
    pub(super) async fn renew_with_others(&self, query: &Query, renewal: Renewal, time: Duration) -> Places {
        let pool = self.pool()?;
        let (sender, mut answer) = oneshot::channel();
        pool.renewals.waiting.lock().retain(|(_, answer)| !answer.is_closed());
        pool.renewals.waiting.lock().push((renewal, sender));
        let answered = match select(&mut answer, Box::pin(self.get(Purpose::Renewal))).await {
            Either::Left((answered, _)) => answered,
            Either::Right((connection, _)) => {
                pool.renewals.send_waiting(connection?, query, time).await;
                answer.await
            }
        };
        answered.unwrap_or_else(|_| Err(StoreError::interrupted("the renewal that took this one along has ended")))
    }

    pub(super) async fn renew_alone(&self, query: &Query, renewal: &Renewal, time: Duration) -> Places {
        self.pool()?.renewals.send(self.get(Purpose::Renewal).await?, query, renewal, time).await
    }
}

impl Renewals {
    async fn send_waiting(&self, connection: Pooled, query: &Query, time: Duration) {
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
        let renewed = self.send(connection, query, &all, time).await;
        let mut places = 1..;
        for (count, answer) in members {
            let own = places.by_ref().take(count).zip(1..).flat_map(|(place, own)| [(place, own), (-place, -own)]);
            let own =
                renewed.as_ref().map(|all| own.filter_map(|(place, own)| all.get(&place).and(Some(own))).collect());
            drop(answer.send(own.map_err(StoreError::clone)));
        }
    }

    async fn send(&self, connection: Pooled, query: &Query, renewal: &Renewal, mut time: Duration) -> Places {
        let _counted = self.in_flight.count();
        if self.in_flight.get() > 1 {
            // If all connections are dead, one has to be given up in time, for the ping that finds out.
            time = (time / 2).min(COMMAND_TIMEOUT);
        }
        let Renewal { keys, tokens, ttls, has_shared_locks } = renewal;
        let limits = Limits { time, lock_timeout: RENEWAL_LOCK_TIMEOUT };
        let rows = connection.ask(query, &[keys, tokens, ttls, has_shared_locks], limits).await?;
        column(&rows).map(HashSet::from_iter)
    }
}
