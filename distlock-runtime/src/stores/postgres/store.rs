use std::collections::HashSet;
use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use tokio::time::{sleep, timeout};
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use tracing::{debug, info};

use super::answers::{Answered, column};
use super::migrate::migrate;
use super::pools::{Opener, Pools};
use super::queries::{Queries, Query};
use super::target::Target;
use crate::FencingToken;
use crate::store::{
    Acquired, Answer, Boxed, Grant, Lock, LockMode, Lost, OnWaitEvent, Refusal, Released, Renewed, Save, Shard, Store,
    StoreError, Unsupported,
};
use crate::stores::notes::Notes;
use crate::stores::waiting::{Reply, ask_until_granted};
use crate::stores::wakeups::Wakeups;

/// A waiting caller loses its place in the queue if it doesn't ask for this time. A caller that tries again after a pause reserves a lock
/// for at most this time, and a quarter of a second for its request.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often the subscription to notifications is tested.
const TEST: Duration = Duration::from_secs(30);

/// How long a notification may take.
const LONGEST_WAY: Duration = Duration::from_secs(2);

/// How often a store removes rows that nobody needs any more.
const CLEANING: Duration = Duration::from_secs(600);

/// Keeps locks in PostgreSQL.
pub(super) struct PostgresStore {
    pools: Pools,
    queries: Queries,
    schema: Arc<str>,
    wakeups: Arc<Wakeups>,
    /// The locks for which a request had no answer, so that it may still be on its way.
    in_doubt: Notes<()>,
}

impl PostgresStore {
    pub(super) fn new(target: Target, schema: &str) -> PostgresStore {
        let wakeups = Arc::<Wakeups>::default();
        let opener = Opener { target: Arc::new(target), wakeups: wakeups.clone() };
        let (schema, queries) = (schema.into(), Queries::new(schema));
        PostgresStore { pools: Pools::new(opener), queries, schema, wakeups, in_doubt: Notes::new() }
    }

    async fn query(
        &self,
        query: &Query,
        values: &[&(dyn ToSql + Sync)],
        time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        self.query_for(&[], query, values, time).await
    }

    /// Sends a query over any connection. If that turns out to be closed, the query is sent once more over a new one.
    ///
    /// If a request for `locks` has no answer, they are in doubt, also if this future is dropped.
    async fn query_for(
        &self,
        locks: &[Lock<'_>],
        query: &Query,
        values: &[&(dyn ToSql + Sync)],
        time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let mut request = Request { in_doubt: &self.in_doubt, locks };
        let mut rows = self.query_once(query, values, time).await;
        if rows.as_ref().is_err_and(StoreError::is_interrupted) {
            // Whatever comes of the second request, the first one may arrive later.
            request.is_in_doubt();
            rows = self.query_once(query, values, time).await.map_err(StoreError::after_unanswered);
        }
        if !rows.as_ref().is_err_and(StoreError::is_unanswered) {
            request.locks = &[];
        }
        rows
    }

    async fn query_once(
        &self,
        query: &Query,
        values: &[&(dyn ToSql + Sync)],
        time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        self.pools.get().await?.ask(query, values, time).await
    }

    async fn acquire(&self, locks: &[Lock<'_>]) -> Result<Reply, StoreError> {
        if let [lock] = locks
            && !lock.mode.is_shared()
        {
            let values: [&(dyn ToSql + Sync); 5] =
                [&lock.key, &lock.token, &lock.owner, &millis(lock.ttl), &lock.idempotent];
            let rows = self.query_for(locks, &self.queries.acquire, &values, lock.timeout).await?;
            let row = Answered(rows.first());
            if let Some(result) = row.get("result")? {
                return Ok(Reply::Done(result));
            }
            if let Some(fence) = row.get("fence")? {
                return Ok(Reply::Granted(Grant { fencing_token: fencing_token(fence, lock), contended: false }));
            }
            // A late request of this call may have had the row just now.
            if lock.next_try == Some(Duration::ZERO) && !self.are_in_doubt(locks) {
                let refusal = Refusal::by("another caller", Duration::ZERO);
                return Ok(Reply::Refused { refusal, is_first: false });
            }
        }
        self.ask(locks, false).await
    }

    async fn ask(&self, locks: &[Lock<'_>], waits: bool) -> Result<Reply, StoreError> {
        let Some(lock) = locks.first() else { return Ok(Reply::Granted(Grant::default())) };
        let keys: Vec<&str> = locks.iter().map(|lock| lock.key).collect();
        let tokens: Vec<&str> = locks.iter().map(|lock| lock.token).collect();
        let idempotent: Vec<&str> = locks.iter().filter(|lock| lock.idempotent).map(|lock| lock.key).collect();
        let patience = if waits { PATIENCE } else { lock.next_try.unwrap_or_default().min(PATIENCE) };
        let values: [&(dyn ToSql + Sync); 8] = [
            &keys,
            &tokens,
            &lock.owner,
            &mode_code(lock.mode),
            &millis(lock.ttl),
            &idempotent,
            &waits,
            &millis(patience),
        ];
        let rows = self.query_for(locks, &self.queries.ask, &values, lock.timeout).await?;
        let row = Answered(rows.first());
        if let Some(result) = row.get("result")? {
            return Ok(Reply::Done(result));
        }
        if let Some(fence) = row.get("fence")? {
            let contended = row.get("contended")?.unwrap_or_default();
            return Ok(Reply::Granted(Grant { fencing_token: fencing_token(fence, lock), contended }));
        }
        let place: i32 = row.get("refused")?.unwrap_or(1);
        let remaining: i64 = row.get("remaining")?.unwrap_or_default();
        let refusal = Refusal {
            index: usize::try_from(place - 1).unwrap_or_default(),
            holder: row.get("holder")?.unwrap_or_default(),
            remaining: Duration::from_millis(remaining.unsigned_abs()),
            unsettled: self.are_in_doubt(locks),
        };
        Ok(Reply::Refused { refusal, is_first: row.get("is_first")?.unwrap_or_default() })
    }

    fn are_in_doubt(&self, locks: &[Lock<'_>]) -> bool {
        !self.in_doubt.is_empty() && locks.iter().any(|lock| self.in_doubt.change(lock, |note| note.is_some()))
    }

    async fn renew(&self, locks: &[Lock<'_>], answer: Answer<'_, Renewed>) {
        let (saving, plain): (Vec<_>, Vec<_>) = locks.iter().enumerate().partition(|(_, lock)| lock.save.is_some());
        if !plain.is_empty() {
            let keys: Vec<&str> = plain.iter().map(|(_, lock)| lock.key).collect();
            let tokens: Vec<&str> = plain.iter().map(|(_, lock)| lock.token).collect();
            let ttls: Vec<i64> = plain.iter().map(|(_, lock)| millis(lock.ttl)).collect();
            let shared = plain.iter().any(|(_, lock)| lock.mode.is_shared());
            let values: [&(dyn ToSql + Sync); 4] = [&keys, &tokens, &ttls, &shared];
            let time = plain.iter().map(|(_, lock)| lock.timeout).min().unwrap_or_default();
            let renewed = within(time, self.query(&self.queries.renew, &values, time)).await;
            let renewed = renewed.and_then(|rows| column::<i64>(&rows)).map(HashSet::<i64>::from_iter);
            for (place, (index, _)) in (1..).zip(&plain) {
                let is_held =
                    |renewed: &HashSet<i64>| if renewed.contains(&place) { Renewed::Extended } else { Renewed::Lost };
                answer(*index, renewed.as_ref().map(is_held).map_err(StoreError::copy));
            }
        }
        for (index, lock) in saving {
            let Some(Save { result, keep, late }) = lock.save else { continue };
            let values: [&(dyn ToSql + Sync); 6] =
                [&lock.key, &lock.token, &millis(lock.ttl), &result, &millis(keep), &late];
            let saved = within(lock.timeout, self.query(&self.queries.renew_saving, &values, lock.timeout)).await;
            let saved = saved.and_then(|rows| column::<bool>(&rows));
            answer(index, saved.map(|saved| if saved.contains(&true) { Renewed::Extended } else { Renewed::Lost }));
        }
    }

    async fn release(&self, locks: &[Lock<'_>], answer: Answer<'_, Released>) {
        let (saving, plain): (Vec<_>, Vec<_>) = locks.iter().enumerate().partition(|(_, lock)| lock.save.is_some());
        // A result has to be on the disk before the call goes on. The release of other locks needn't wait for the disk.
        let saved = join_all(saving.iter().map(|lock| self.release_together(from_ref(lock), answer)));
        join(saved, self.release_together(&plain, answer)).await;
    }

    async fn release_together(&self, locks: &[(usize, &Lock<'_>)], answer: Answer<'_, Released>) {
        if locks.is_empty() {
            return;
        }
        let in_doubt: Vec<bool> = locks.iter().map(|(_, lock)| self.are_in_doubt(from_ref(lock))).collect();
        let time = locks.iter().map(|(_, lock)| lock.timeout).min().unwrap_or_default();
        let released = within(time, self.release_all(locks, &in_doubt, time)).await;
        for (place, ((index, lock), was_in_doubt)) in locks.iter().zip(in_doubt).enumerate() {
            let released = released.as_ref().map_err(StoreError::copy);
            if released.is_ok() && was_in_doubt {
                self.in_doubt.change(lock, |note| *note = None);
            }
            answer(*index, released.map(|held| Released { held: held.contains(&place), settled: true }));
        }
    }

    /// Returns the places of those locks that were held.
    async fn release_all(
        &self,
        locks: &[(usize, &Lock<'_>)],
        in_doubt: &[bool],
        time: Duration,
    ) -> Result<Vec<usize>, StoreError> {
        if let ([(_, lock)], [in_doubt]) = (locks, in_doubt) {
            let (result, keep) = (lock.save.map(|save| save.result), lock.save.map(|save| millis(save.keep)));
            let values: [&(dyn ToSql + Sync); 5] = [&lock.key, &lock.token, &result, &keep, in_doubt];
            let rows = self.query_once(&self.queries.release, &values, time).await?;
            return Ok(column::<bool>(&rows)?.into_iter().filter(|held| *held).map(|_| 0).collect());
        }
        let keys: Vec<&str> = locks.iter().map(|(_, lock)| lock.key).collect();
        let tokens: Vec<&str> = locks.iter().map(|(_, lock)| lock.token).collect();
        let values: [&(dyn ToSql + Sync); 3] = [&keys, &tokens, &in_doubt];
        let rows = self.query_once(&self.queries.release_several, &values, time).await?;
        Ok(column::<i64>(&rows)?.into_iter().filter_map(|place| usize::try_from(place - 1).ok()).collect())
    }

    /// Hears of notifications, until that fails. Returns why.
    async fn subscribe(&self) -> StoreError {
        match self.listen().await {
            Ok(never) => match never {},
            Err(error) => error,
        }
    }

    /// A notification of our own shows that they arrive.
    async fn listen(&self) -> Result<Infallible, StoreError> {
        let Opener { target, wakeups } = self.pools.opener();
        let connection = target.connect(wakeups).await?;
        if !connection.is_direct() {
            // A pooler would give the messages to other clients, who don't expect them.
            self.wakeups.never_come();
            info!(target: "distlock", "there may be a pooler before PostgreSQL, so waiting callers poll: slower, but still safe");
            return pending().await;
        }
        connection.run("LISTEN distlock", target.connect_timeout).await?;
        loop {
            let token = crate::task::uuid().to_string();
            let test = self.wakeups.register(&token);
            self.query(&self.queries.notify, &[&token], LONGEST_WAY).await?;
            if timeout(LONGEST_WAY, test.woken()).await.is_err() {
                return Err(StoreError::unanswered("notifications don't arrive"));
            }
            self.wakeups.subscribed();
            sleep(TEST).await;
        }
    }

    async fn clean(&self) {
        loop {
            // All processes do this. They shouldn't all begin at the same time.
            sleep(CLEANING.mul_f64(0.5 + fastrand::f64())).await;
            let cleaned = self.query(&self.queries.clean, &[], Duration::from_secs(60)).await;
            if let Err(error) = cleaned {
                debug!(target: "distlock", %error, "can't remove rows that nobody needs");
            }
        }
    }
}

/// Gives up after some time. If a new connection is needed, that takes a part of it.
async fn within<T>(time: Duration, request: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    let late = |_| Err(StoreError::unanswered(format!("no answer within {time:?}")));
    timeout(time, request).await.unwrap_or_else(late)
}

/// A request for locks that may have no answer.
struct Request<'a> {
    in_doubt: &'a Notes<()>,
    locks: &'a [Lock<'a>],
}

impl Request<'_> {
    fn is_in_doubt(&self) {
        for lock in self.locks {
            self.in_doubt.change(lock, |note| *note = Some(()));
        }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        self.is_in_doubt();
    }
}

/// How the server knows a mode.
fn mode_code(mode: LockMode) -> i32 {
    match mode {
        LockMode::Exclusive => 0,
        LockMode::Read => -1,
        LockMode::Permits(permits) => i32::try_from(permits).unwrap_or(i32::MAX),
    }
}

fn millis(time: Duration) -> i64 {
    // A lease must never end before its ttl.
    i64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(i64::MAX)
}

fn fencing_token(fence: i64, lock: &Lock<'_>) -> Option<FencingToken> {
    FencingToken::new(fence.unsigned_abs()).filter(|_| lock.fenced)
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PostgreSQL at {}", self.pools.opener().target.address())
    }
}

impl Store for PostgresStore {
    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn schema(&self) -> Option<Arc<str>> {
        Some(self.schema.clone())
    }

    /// Each request goes over another connection.
    fn may_overtake(&self) -> bool {
        true
    }

    fn migrate(&self) -> Boxed<'_, Result<(), StoreError>> {
        Box::pin(migrate(&self.pools, &self.schema))
    }

    fn connect(&self) -> Boxed<'_, Result<(), StoreError>> {
        Box::pin(async { self.pools.get().await.map(drop) })
    }

    fn shard(&self, _: &str) -> Option<Shard> {
        Some(Shard::new(0, 20))
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<(), StoreError>> {
        Box::pin(async move { self.query(&self.queries.result, &[&""], lock.timeout).await.map(drop) })
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move { self.acquire(locks).await.map(Acquired::from) })
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        Some(Box::pin(async move {
            ask_until_granted(|| self.ask(from_ref(&lock), true), &self.wakeups, lock.token, report).await
        }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        Box::pin(self.renew(locks, answer))
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(self.release(locks, answer))
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<FencingToken>, StoreError>> {
        Box::pin(async move {
            let rows = self.query(&self.queries.fence, &[&lock.key, &lock.token], lock.timeout).await?;
            Ok(column::<i64>(&rows)?.pop().and_then(|fence| FencingToken::new(fence.unsigned_abs())))
        })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        Box::pin(async move {
            let rows = self.query(&self.queries.result, &[&lock.key], lock.timeout).await?;
            Ok(column::<Option<String>>(&rows)?.into_iter().flatten().next())
        })
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> {
        Box::pin(async move {
            let rows = self.query(&self.queries.forget, &[&lock.key], lock.timeout).await?;
            Ok(column::<bool>(&rows)?.contains(&true))
        })
    }

    fn run_in_background(&self, _: Lost) -> Boxed<'_, ()> {
        let subscription = self.wakeups.keep(|| self.subscribe());
        Box::pin(join(subscription, self.clean()).map(|_| ()))
    }
}
