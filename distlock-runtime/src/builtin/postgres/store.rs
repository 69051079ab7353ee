//! Implements [`Store`] for PostgreSQL. Renewals and releases are in `held`, status and revocation
//! in `operator`.
//!
//! An acquisition takes up to three requests:
//!
//! 1. A single exclusive lock first tries `distlock_acquire_free`, the fast path for a free key
//!    without waiters.
//! 2. Any other acquisition, or one that the fast path didn't grant, calls
//!    `distlock_acquire_or_queue`. That function also names the holder, and maintains the queue.
//! 3. If the key has a long saved result, the reply has only its length, and another request
//!    downloads the result.
//!
//! Requests use several connections, so an acquisition without a reply may reach the server after
//! its own release. Its locks are therefore recorded as *unanswered*. Their release leaves a
//! tombstone row (the state `left`), for which the server refuses the late acquisition.

mod held;
mod operator;

use std::collections::HashMap;
use std::fmt;
use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join5;
use futures_util::{FutureExt, TryFutureExt};
use serde_json::{Value, json};
use tokio_postgres::Row;

use super::PostgresStore;
use super::background::notifications::subscribe;
use super::errors::is_connection_limit;
use super::pooling::batch::MAX_BATCH_LEN;
use super::pooling::pools::Purpose;
use super::queries::owner;
use super::queries::rows::{MaybeRow, column};
use super::queries::{Query, Rows, Values};
use super::setup::diagnose::diagnose;
use super::setup::index;
use super::setup::migrate::migrate;
use crate::FencingToken;
use crate::base::erased::boxed;
use crate::base::task;
use crate::builtin::Result;
use crate::builtin::expiring_map::ExpiringMap;
use crate::builtin::wait::heartbeats::{Refusals, SendHeartbeats};
use crate::builtin::wait::pace::waiter_timeout;
use crate::builtin::wait::waiters;
use crate::store::{
    Acquired, Answer, Boxed, Finding, Grant, Holder, Lock, LockMode, LockStatus, Lost, OnWaitEvent,
    Pages, Refusal, Released, Renewed, Replacement, Reply, Shard, Store, StoreError, Unsupported,
    WILL_QUEUE, key_is_busy, paged, pages,
};

/// How many acquisitions call the function at once, after a plain `INSERT` has found a row.
const SKIPPED_INSERTS: u8 = 16;

impl PostgresStore {
    /// Sends a query that is safe to repeat, outside any batch.
    async fn query(&self, query: &Query, values: Values<'_>, time: Duration) -> Rows {
        self.pools.query(Purpose::Other, query, values, time).await
    }

    /// Sends a query that may acquire `locks`, in a batch if possible. Retries once if the
    /// connection turns out to be closed.
    ///
    /// If a request gets no reply, or this future is dropped, `locks` are recorded as unanswered.
    async fn query_for(
        &self,
        locks: &[Lock<'_>],
        query: &Query,
        values: Values<'_>,
        member: impl Fn() -> Value,
        time: Duration,
    ) -> Rows {
        self.cleaning.note_use();
        self.pools.stop_yielding();
        if !locks.is_empty() {
            self.pools.connect_watchdog().await?;
        }

        let mut guard = UnansweredGuard {
            unanswered: &self.unanswered,
            locks,
        };

        let mut rows = self.pools.query_once(query, values, &member, time).await;
        if rows.as_ref().is_err_and(StoreError::is_interrupted) {
            // Even if the retry succeeds, the first request may still arrive later.
            guard.record();
            rows = self
                .pools
                .query_once(query, values, &member, time)
                .await
                .map_err(StoreError::after_unanswered);
        }

        if rows.as_ref().is_err_and(is_connection_limit) {
            self.pools.yield_connections(&self.leases);
        }

        if !rows.as_ref().is_err_and(StoreError::is_unanswered) {
            // Disarm the guard.
            guard.locks = &[];
        }
        rows
    }

    /// Calls `distlock_acquire_free` for an exclusive lock, and creates its mark with a grant.
    async fn acquire_free(&self, lock: &Lock<'_>) -> Rows {
        let Lock {
            key,
            token,
            owner,
            idempotent,
            timeout,
            ..
        } = *lock;
        let locks = from_ref(lock);
        let ttl = millis(lock.ttl);

        let Some(mark) = lock.mark else {
            let values: Values<'_> = &[&key, &token, &owner, &ttl, &idempotent];
            let member = || {
                json!({
                    "key": key, "token": token, "owner": owner, "ttl": ttl,
                    "idempotent": idempotent,
                })
            };
            let query = self.acquire_query(lock);
            let rows = self
                .query_for(locks, query, values, member, timeout)
                .await?;
            self.note_reused_key(&rows);
            return Ok(rows);
        };

        let keep = millis(mark.keep);
        let values: Values<'_> = &[
            &key,
            &token,
            &owner,
            &ttl,
            &idempotent,
            &mark.key,
            &mark.text,
            &keep,
        ];
        let member = || {
            json!({
                "key": key, "token": token, "owner": owner, "ttl": ttl, "idempotent": idempotent,
                "mark_key": mark.key, "mark": mark.text, "keep": keep,
            })
        };

        mark.note_sent();
        self.query_for(
            locks,
            &self.queries.acquire_marking,
            values,
            member,
            timeout,
        )
        .await
    }

    /// Returns the rest of the lease that keeps the caller from a lock, or `None` if the lock may be free.
    async fn busy_for(&self, lock: &Lock<'_>) -> Result<Option<Duration>> {
        let max_holders = i64::try_from(lock.mode.max_holders()).unwrap_or(i64::MAX);
        let values: Values<'_> = &[&lock.key, &max_holders];
        let member = || json!({ "key": lock.key, "max_holders": max_holders });
        let rows = self
            .query_for(&[], &self.queries.busy_for, values, member, lock.timeout)
            .await?;

        let remaining = MaybeRow(rows.first()).get::<i64>("remaining")?;
        Ok(remaining.map(|millis| Duration::from_millis(millis.unsigned_abs())))
    }

    /// Chooses between two equivalent statements, by whether the key is likely to be new.
    fn acquire_query(&self, lock: &Lock<'_>) -> &Query {
        let to_skip = self.inserts_to_skip.load(Ordering::Relaxed);
        if to_skip == 0 && !lock.idempotent {
            return &self.queries.acquire_plain;
        }

        self.inserts_to_skip
            .store(to_skip.saturating_sub(1), Ordering::Relaxed);
        &self.queries.acquire
    }

    fn note_reused_key(&self, rows: &[Row]) {
        // Only the reply of `acquire_plain.sql` has this column.
        if let [row] = rows
            && row
                .columns()
                .iter()
                .any(|column| column.name() == "had_row")
            && matches!(row.try_get("had_row"), Ok(true))
        {
            self.inserts_to_skip
                .store(SKIPPED_INSERTS, Ordering::Relaxed);
        }
    }

    /// Compares and swaps a result, by group commit.
    async fn replace(
        &self,
        lock: &Lock<'_>,
        replacement: Replacement<'_>,
    ) -> Result<Option<String>> {
        let Replacement { old, new, keep } = replacement;
        let keep = millis(keep);
        let tail = lock.tail_of(old);
        let expected = tail.or(old);
        let is_tail = tail.is_some();

        let values: Values<'_> = &[&lock.key, &expected, &new, &keep, &is_tail];
        let member = || {
            json!({
                "key": lock.key, "old": expected, "new": new, "keep": keep, "is_tail": is_tail,
            })
        };
        let rows = self
            .query_for(&[], &self.queries.replace, values, member, lock.timeout)
            .await?;

        let row = MaybeRow(rows.first());
        if row.get("is_replaced")? == Some(true) {
            return Ok(replacement.done());
        }

        let found = self.result_in(&row, lock).await?;
        if found.as_deref() == old {
            return Err(key_is_busy());
        }
        Ok(found)
    }

    /// Calls `distlock_acquire_or_queue` for all `locks`. With `waits`, a refused caller joins the
    /// queue, or refreshes its entry.
    async fn ask(&self, locks: &[Lock<'_>], waits: bool) -> Result<waiters::AcquireReply> {
        let Some(lock) = locks.first() else {
            return Ok(waiters::AcquireReply::Granted(Grant::default()));
        };

        let (keys, tokens) = keys_and_tokens(locks);
        let idempotent: Vec<_> = locks
            .iter()
            .filter(|lock| lock.idempotent)
            .map(|lock| lock.key)
            .collect();
        // How long the server keeps the caller's queue entry or reservation.
        let patience = millis(if waits {
            waiter_timeout(lock)
        } else {
            lock.reserved_pause()
        });

        let owner = owner::stored(lock);
        let mode = mode_code(lock.mode);
        let ttl = millis(lock.ttl);
        let values: Values<'_> = &[
            &keys,
            &tokens,
            &owner,
            &mode,
            &ttl,
            &idempotent,
            &waits,
            &patience,
        ];

        // `ask_share.sql` and `batch_ask.sql` have a fast path for plain shares. It issues no
        // fencing token, and looks for no result.
        let is_plain_share =
            locks.len() == 1 && lock.mode.is_shared() && !lock.fenced && !lock.idempotent;
        let member = || {
            json!({
                "keys": keys, "tokens": tokens, "owner": owner, "mode": mode, "ttl": ttl,
                "idempotent": idempotent, "waits": waits, "patience": patience,
                "is_plain_share": is_plain_share,
            })
        };

        // Without notifications, a waiter paces its polls by its position, which `poll.sql`
        // returns.
        let polls = waits && !self.waiters.wakeups.may_come();
        let query = if polls {
            &self.queries.poll
        } else if is_plain_share {
            &self.queries.ask_share
        } else {
            &self.queries.ask
        };

        let rows = self
            .query_for(locks, query, values, member, lock.timeout)
            .await?;
        let row = MaybeRow(rows.first());

        if let Some(result) = self
            .result_in(
                &row,
                locks.iter().find(|lock| lock.idempotent).unwrap_or(lock),
            )
            .await?
        {
            return Ok(waiters::AcquireReply::Done(result));
        }
        if row.get::<i32>("result_bytes")?.is_some() {
            // The result has expired between the reply and its download.
            return Box::pin(self.ask(locks, waits)).await;
        }

        self.grant_or_refusal(&row, lock, locks, polls)
    }

    /// Reads a reply to [`ask`](Self::ask) that has no result. `lock` is the first of `locks`, and `polls`
    /// says whether the reply has the caller's position.
    fn grant_or_refusal(
        &self,
        row: &MaybeRow<'_>,
        lock: &Lock<'_>,
        locks: &[Lock<'_>],
        polls: bool,
    ) -> Result<waiters::AcquireReply> {
        if let Some(fence) = row.get("fence")? {
            self.leases.insert(locks);
            let contended = row.get("contended")?.unwrap_or_default();
            return Ok(waiters::AcquireReply::Granted(Grant {
                fencing_token: fencing_token(fence, lock),
                contended,
            }));
        }

        // The server counts the locks from 1.
        let place: i32 = row.get("refused")?.unwrap_or(1);
        let remaining: i64 = row.get("remaining")?.unwrap_or_default();
        let refusal = Refusal {
            index: usize::try_from(place - 1).unwrap_or_default(),
            holder: owner::split(row.get("holder")?.unwrap_or_default()).0,
            remaining: Duration::from_millis(remaining.unsigned_abs()),
            unsettled: self.has_unanswered(locks),
        };

        let ahead = match row.get("is_first")? {
            Some(true) => Some(0),
            _ if polls => row
                .get::<i64>("ahead")?
                .and_then(|ahead| ahead.max(1).try_into().ok()),
            _ => None,
        };
        Ok(waiters::AcquireReply::Refused { refusal, ahead })
    }

    /// Returns the saved result in a reply. If the reply has only the length of the result,
    /// downloads it.
    async fn result_in(&self, row: &MaybeRow<'_>, lock: &Lock<'_>) -> Result<Option<String>> {
        let result = row.get("result")?;
        let bytes = row.get::<i32>("result_bytes")?;
        let (None, Some(bytes)) = (&result, bytes) else {
            return Ok(result);
        };

        let values: Values<'_> = &[&lock.key];
        let read = self.query_for(
            &[],
            &self.queries.download,
            values,
            || json!({ "key": lock.key }),
            lock.timeout,
        );

        let pool = self.pools.pool()?;
        let rows = boxed(
            pool.downloads
                .run(bytes.unsigned_abs() as usize, lock.timeout, read),
        )
        .await?;
        MaybeRow(rows.first()).get("result")
    }

    /// Returns whether an earlier request for any of `locks` may still arrive.
    fn has_unanswered(&self, locks: &[Lock<'_>]) -> bool {
        !self.unanswered.is_empty()
            && locks
                .iter()
                .any(|lock| self.unanswered.change(lock, |entry| entry.is_some()))
    }
}

impl SendHeartbeats for PostgresStore {
    async fn send(&self, locks: &[Lock<'_>], extra: Duration) -> Result<Refusals> {
        let (keys, tokens) = keys_and_tokens(locks);
        let idempotent: Vec<_> = locks
            .iter()
            .filter(|lock| lock.idempotent)
            .map(|lock| lock.token)
            .collect();

        let Some(first) = locks.first() else {
            return Ok(Refusals::new());
        };
        let keep = millis(waiter_timeout(first) + extra);

        let mut refusals = HashMap::new();
        for row in self
            .query(
                &self.queries.heartbeat,
                &[&keys, &tokens, &idempotent, &keep],
                first.timeout,
            )
            .await?
        {
            let row = MaybeRow(Some(&row));
            let remaining =
                Duration::from_millis(row.get("remaining")?.map_or(0, i64::unsigned_abs));
            if let (Some(holder), Some(token)) = (row.get("holder")?, row.get::<String>("token")?) {
                refusals.insert(token, Refusal::by(owner::split(holder).0, remaining));
            }
        }

        Ok(tokens.iter().map(|token| refusals.remove(*token)).collect())
    }
}

/// Records `locks` as unanswered when dropped. Emptying `locks` disarms the guard.
struct UnansweredGuard<'a> {
    unanswered: &'a ExpiringMap<()>,
    locks: &'a [Lock<'a>],
}

impl UnansweredGuard<'_> {
    fn record(&self) {
        for lock in self.locks {
            self.unanswered.change(lock, |entry| *entry = Some(()));
        }
    }
}

impl Drop for UnansweredGuard<'_> {
    fn drop(&mut self) {
        self.record();
    }
}

fn keys_and_tokens<'a>(
    locks: impl IntoIterator<Item = &'a Lock<'a>>,
) -> (Vec<&'a str>, Vec<&'a str>) {
    locks.into_iter().map(|lock| (lock.key, lock.token)).unzip()
}

/// Encodes a mode as `schema.sql` expects it.
fn mode_code(mode: LockMode) -> i32 {
    match mode {
        LockMode::Exclusive => 0,
        LockMode::Read => -1,
        LockMode::Permits(permits) => i32::try_from(permits).unwrap_or(i32::MAX),
    }
}

fn millis(time: Duration) -> i64 {
    // Round up, because a lease must never end before its ttl.
    i64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(i64::MAX)
}

/// Converts the server's `fence`. Returns `None` if it is out of range, or the lock wants no token.
fn fencing_token(fence: i64, lock: &Lock<'_>) -> Option<FencingToken> {
    if !lock.fenced {
        return None;
    }

    FencingToken::new(fence.try_into().ok()?)
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PostgreSQL at {}", self.pools.target.address())
    }
}

impl Store for PostgresStore {
    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn carries_marks(&self) -> bool {
        true
    }

    fn schema(&self) -> Option<Arc<str>> {
        Some(self.schema.clone())
    }

    /// Returns `true`, because two requests may use different connections.
    fn may_overtake(&self) -> bool {
        true
    }

    fn migrate(&self) -> Reply<'_, ()> {
        boxed(async {
            migrate(&self.pools, &self.schema).await?;
            boxed(index::add(&self.pools, &self.schema)).await;
            self.checks.run(&self.pools, &self.schema).await
        })
    }

    fn connect(&self) -> Reply<'_, ()> {
        boxed(async {
            self.pools.get(Purpose::Other).await?;
            // Only the watchdog also runs the checks.
            if task::is_watchdog() {
                self.checks.run(&self.pools, &self.schema).await?;
                self.cleaning.start();
            }
            Ok(())
        })
    }

    fn disconnect(&self) -> Boxed<'_, ()> {
        boxed(async {
            self.cleaning.stop().await;
            self.pools.close().await;
        })
    }

    fn shard(&self, _: &str) -> Option<Shard> {
        // Admit enough requests for one batch in flight, and a full one that is waiting.
        Some(Shard::new(0, 2 * self.pools.size.max(MAX_BATCH_LEN)))
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, ()> {
        boxed(async move {
            // Renew the empty key, which no lock has. Unlike a read, this fails for a user or a
            // session that can't write.
            let values: Values<'_> = &[&vec![""], &vec![""], &vec![0_i64], &true];
            self.pools
                .query(Purpose::Renewal, &self.queries.renew, values, lock.timeout)
                .await
                .map(drop)
        })
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        boxed(async move {
            if let [lock] = locks
                && lock.expects_refusal
                && let Some(remaining) = boxed(self.busy_for(lock)).await?
            {
                return Ok(Acquired::Refused(Refusal::by_another_caller(remaining)));
            }

            if let [lock] = locks
                && !lock.mode.is_shared()
            {
                let rows = self.acquire_free(lock).await?;
                let row = MaybeRow(rows.first());
                if lock.idempotent
                    && let Some(result) = self.result_in(&row, lock).await?
                {
                    return Ok(Acquired::Done(result));
                }

                if let Some(fence) = row.get("fence")? {
                    self.leases.insert(locks);
                    if let Some(mark) = lock.mark
                        && row.get("is_marked")? == Some(true)
                    {
                        mark.confirm();
                    }
                    return Ok(Acquired::Granted(Grant {
                        fencing_token: fencing_token(fence, lock),
                        contended: false,
                    }));
                }

                // A caller that will queue needn't know the holder, so skip the second request. But
                // not if the lock is unanswered: a late request of this same call may have had the
                // row locked just now.
                if lock.next_try == WILL_QUEUE && !self.has_unanswered(locks) {
                    return Ok(Acquired::Refused(Refusal::by_another_caller(
                        Duration::ZERO,
                    )));
                }
            }

            self.ask(locks, /* waits */ false).await.map(Acquired::from)
        })
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        if lock.is_standby {
            return None;
        }

        Some(boxed(async move {
            let waiter = self.transaction_watch.waiter(&lock);
            let ask = || {
                boxed(self.ask(from_ref(&lock), /* waits */ true)).inspect_ok(|reply| {
                    // A holder whose lease is over is still in the way only if a transaction keeps
                    // its lock.
                    if let waiters::AcquireReply::Refused { refusal, .. } = reply
                        && refusal.remaining.is_zero()
                    {
                        waiter.wake_after_transaction();
                    }
                })
            };
            self.waiters
                .ask_until_granted(&lock, &|| boxed(ask()), report)
                .await
        }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        boxed(self.renew(locks, answer))
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        boxed(self.release(locks, answer))
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<FencingToken>> {
        boxed(async move {
            let rows = self
                .query(&self.queries.fence, &[&lock.key, &lock.token], lock.timeout)
                .await?;

            let used_up = || StoreError::permanent("the key's fencing tokens have passed 2^53");
            let fenced = Lock {
                fenced: true,
                ..lock
            };
            column::<i64>(&rows)?
                .pop()
                .map(|fence| fencing_token(fence, &fenced).ok_or_else(used_up))
                .transpose()
        })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<String>> {
        boxed(async move {
            let rows = self
                .query(&self.queries.result, &[&lock.key], lock.timeout)
                .await?;
            self.result_in(&MaybeRow(rows.first()), &lock).await
        })
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, bool> {
        boxed(async move {
            let values: Values<'_> = &[&lock.key, &lock.result_tail];
            let rows = self
                .query(&self.queries.forget, values, lock.timeout)
                .await?;
            Ok(column::<bool>(&rows)?.contains(&true))
        })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Reply<'a, Option<String>> {
        boxed(async move { self.replace(&lock, Replacement { old, new, keep }).await })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, LockStatus> {
        boxed(async move {
            let found = self
                .statuses(vec![lock.key.to_owned()], lock.timeout)
                .await?
                .pop();
            Ok(found.unwrap_or_else(|| LockStatus::new(lock.key)))
        })
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        paged(String::new(), move |cursor| async move {
            let rows = self
                .query(&self.queries.keys, &[&cursor, &prefix], timeout)
                .await?;

            let row = MaybeRow(rows.first());
            let locks = match row.get("keys")? {
                Some(keys) => self.statuses(keys, timeout).await?,
                None => Vec::new(),
            };
            Ok((locks, row.get("cursor")?))
        })
    }

    fn list_results<'a>(
        &'a self,
        prefix: &'a str,
        suffix: &'a str,
        timeout: Duration,
    ) -> Pages<'a, String> {
        pages(None, move |next: Option<(String, bool)>| async move {
            let (cursor, is_indexed) = if let Some(next) = next {
                next
            } else {
                let covers = index::covers(&self.pools, &self.schema, suffix, timeout);
                (String::new(), covers.await?)
            };

            let values: Values<'_> = &[&cursor, &prefix, &suffix, &is_indexed];
            let rows = self
                .query(&self.queries.result_keys, values, timeout)
                .await?;
            let row = MaybeRow(rows.first());
            let next = row.get("cursor")?.map(|cursor| Some((cursor, is_indexed)));
            Ok((row.get("keys")?.unwrap_or_default(), next))
        })
    }

    fn revoke<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Vec<Holder>> {
        boxed(self.revoke_holders(lock))
    }

    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        boxed(diagnose(&self.pools, &self.schema, timeout))
    }

    fn run_in_background(&self, _: Lost) -> Boxed<'_, ()> {
        let subscription = self.waiters.wakeups.keep(|| subscribe(&self.pools));
        let cleaning = self.cleaning.run(&self.pools, &self.schema);
        let ended = &self.queries.transactions_ended;
        let watch = self
            .transaction_watch
            .run(&self.pools, ended, &self.waiters.wakeups);
        boxed(
            join5(
                subscription,
                watch,
                self.waiters.send_heartbeats(self),
                cleaning,
                self.pools.stay_connected(&self.leases),
            )
            .map(drop),
        )
    }
}
