//! Acquires locks without waiting.
//!
//! An acquisition normally takes up to three requests:
//!
//! 1. For a single exclusive lock, we first try `distlock_acquire_free`, which is the fast path for
//!    a free key with no waiters.
//! 2. For any other acquisition, or if the fast path didn't grant the lock, we call
//!    `distlock_acquire_or_queue` (see `queue`).
//! 3. If the key has a large saved result, the reply contains only its length, and a separate
//!    request downloads it.
//!
//! A caller that expects to be refused first reads whether the lock is still held, which takes one
//! more request.

use std::slice::from_ref;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio_postgres::Row;

use super::queue::{Queue, answer_query};
use super::{PostgresStore, fencing_token, millis};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::postgres::queries::rows::{MaybeRow, column};
use crate::builtin::postgres::queries::{Query, Rows, Values};
use crate::store::token::is_suspended;
use crate::store::{Acquired, Grant, Lock, MarkQuery, Refusal, StoreError, WILL_QUEUE};

/// How many acquisitions go straight to the SQL function after a plain `INSERT` finds an existing
/// row.
const SKIPPED_INSERTS: u8 = 16;

impl PostgresStore {
    /// Acquires all of `locks`, or none.
    pub(super) async fn try_acquire(&self, locks: &[Lock<'_>]) -> Result<Acquired> {
        if let [lock] = locks
            && lock.expects_refusal
            && let Some(remaining) = boxed(self.busy_for(lock)).await?
        {
            return Ok(Acquired::Refused(Refusal::by_another_caller(remaining)));
        }

        if let [lock] = locks
            && !lock.mode.is_shared()
        {
            // Without its mark, the call goes on to `replace_result`, which checks the server.
            let lock = &Lock {
                mark: lock.mark.filter(|_| self.durability.is_safe()),
                ..*lock
            };
            let rows = match lock.mark_query {
                Some(query) => boxed(self.acquire_checking(lock, query)).await?,
                None => self.acquire_free(lock).await?,
            };
            let row = MaybeRow(rows.first());
            if lock.idempotent
                && let Some(result) = self.result_in(&row, lock).await?
            {
                return Ok(Acquired::Done(result));
            }

            if let Some(fence) = row.get("fence")? {
                self.leases.insert(locks);
                answer_query(lock.mark_query, &row)?;

                // Check again, because the request may have reconnected to another server.
                if let Some(mark) = lock.mark
                    && row.get("is_marked")? == Some(true)
                    && self.durability.is_safe()
                {
                    mark.confirm();
                    self.durability.refresh_if_due();
                }
                return Ok(Acquired::Granted(Grant {
                    fencing_token: fencing_token(fence, lock),
                    contended: false,
                }));
            }

            // A caller that is about to queue doesn't need to know who holds the lock, so skip the
            // request that would find out. We can't skip it if one of this call's earlier requests
            // went unanswered. That request may have arrived late, making this call the holder.
            if lock.next_try == WILL_QUEUE && !self.has_unanswered(locks) {
                return Ok(Acquired::Refused(Refusal::by_another_caller(
                    Duration::ZERO,
                )));
            }
        }

        self.ask(locks, Queue::Skip).await.map(Acquired::from)
    }

    /// Gives the lock that the token `from` holds to `lock`.
    pub(super) async fn transfer_lock(&self, from: &str, lock: &Lock<'_>) -> Result<bool> {
        let (locks, ttl) = (from_ref(lock), millis(lock.ttl));
        let starts_work = !is_suspended(lock.token);
        let values: Values<'_> = &[
            &lock.key,
            &from,
            &lock.token,
            &lock.owner,
            &ttl,
            &starts_work,
        ];

        let (query, deadline) = (&self.queries.transfer, Time::after(lock.timeout));
        loop {
            let rows = self.query_for(locks, query, values, Value::default, lock.timeout);
            match column(&rows.await?)?.pop() {
                None => return Ok(false),
                Some(true) => break,
                Some(false) if Time::now() < deadline => {}
                Some(false) => {
                    let text = "other requests kept changing the lock's row";
                    return Err(StoreError::transient(text));
                }
            }
        }

        // Nothing renews a suspended lock, so it needs no connection.
        self.leases.remove(&[Lock {
            token: from,
            ..*lock
        }]);
        if starts_work {
            self.leases.insert(locks);
        }
        Ok(true)
    }

    /// Calls `distlock_acquire_free` for an exclusive lock. If the lock is granted and carries a
    /// mark, also creates the mark.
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

    /// Calls `distlock_acquire_free` for an idempotent lock, and looks for the mark in `query`.
    async fn acquire_checking(&self, lock: &Lock<'_>, query: &MarkQuery) -> Rows {
        let Lock {
            key, token, owner, ..
        } = *lock;
        let ttl = millis(lock.ttl);

        let values: Values<'_> = &[&key, &token, &owner, &ttl, &true, &query.key];
        let member = || {
            json!({
                "key": key, "token": token, "owner": owner, "ttl": ttl, "idempotent": true,
                "mark_key": query.key,
            })
        };
        let statement = &self.queries.acquire_checking;
        self.query_for(from_ref(lock), statement, values, member, lock.timeout)
            .await
    }

    /// Returns the time left on the lease that blocks the caller, or `None` if the lock may be
    /// free.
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

    /// Chooses between two equivalent statements, depending on whether the key is likely to be new.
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
}
