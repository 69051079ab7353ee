//! The lock operations on one server, which may be a standalone Redis, the primary of a Sentinel
//! service, or a node in a cluster or a Redlock.
//!
//! This layer takes a connection from the pool, and waits for replicas where that is needed (see
//! `confirmed`).

mod interface;
mod release;
mod confirmed;
mod operator;

use std::fmt;
use std::iter::zip;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::{Either, join3};
use tracing::warn;

pub(crate) use self::interface::Servers;
use self::release::released;
use crate::FencingToken;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::redis::operations::acquire::AcquireKind;
use crate::builtin::redis::operations::eval::too_few;
use crate::builtin::redis::protocol::outcomes::{Freed, RenewReply};
use crate::builtin::redis::protocol::scripts::{Eval, MINT, RAISE, Script, raise};
use crate::builtin::redis::protocol::value::has_wait_flag;
use crate::builtin::redis::replication::Need;
use crate::builtin::redis::transport::client::Setup;
use crate::builtin::redis::transport::connection::{Connection, left, timeout_of};
use crate::builtin::redis::transport::connector::{Connector, Target};
use crate::builtin::redis::transport::pool::Pool;
use crate::builtin::wait::heartbeats::{Refusals, SendHeartbeats};
use crate::builtin::wait::waiters::AcquireReply;
use crate::builtin::wait::wakeups::Wakeups;
use crate::builtin::{Result, ServerCheck};
use crate::store::{
    Answer, Boxed, Finding, Lock, LockStatus, Released, Renewed, Replacement, StoreError,
};

/// One server.
#[derive(Clone)]
pub(crate) struct Server {
    pub(super) pool: Arc<Pool>,
    /// Whether the first connection's checks have passed.
    is_checked: Arc<AtomicBool>,
    /// Whether we have checked our user's permission to publish.
    tried_to_publish: Arc<AtomicBool>,
    /// Whether `replica_acks` requires replicas, which then also have to confirm results.
    has_acks: bool,
    /// Whether to send `ASKING` before each command.
    asking: bool,
}

impl Servers for Server {
    async fn connect(&self) -> Result<()> {
        self.connect_and_check("ping").await
    }

    async fn acquire(
        &self,
        locks: &[Lock<'_>],
        kind: AcquireKind<'_>,
        sent_on: &mut Option<Arc<Connection>>,
    ) -> Result<AcquireReply> {
        if self.pool.has_disconnected_watchdog() {
            boxed(self.pool.reconnect_watchdog(self.connect_timeout())).await?;
        }

        let connection = self.connection().await?;
        if confirmed::awaits_replicas(&connection, locks) {
            return self
                .acquire_confirmed(connection, locks, kind, sent_on)
                .await;
        }

        sent_on.insert(connection).acquire(locks, kind, None).await
    }

    async fn renew(&self, locks: &[Lock<'_>], answer: Answer<'_, Renewed>) {
        for (index, renewed) in self.renew_all(locks).await.into_iter().enumerate() {
            answer(index, renewed);
        }
    }

    async fn release(&self, locks: &[Lock<'_>], answer: Answer<'_, Released>) {
        match locks {
            [] => {}
            [lock] => answer(0, self.release_one(lock).await),
            // Release the locks one at a time, because only `release_one` waits for replicas to
            // confirm a result.
            _ if self.has_acks && locks.iter().any(|lock| lock.save.is_some()) => {
                for (index, lock) in locks.iter().enumerate() {
                    answer(index, self.release_one(lock).await);
                }
            }
            _ => boxed(self.release_all(locks, answer)).await,
        }
    }

    /// Releases a lock. If there are no waiters, this costs no more than releasing a hand-written
    /// Redis lock.
    async fn release_one(&self, lock: &Lock<'_>) -> Result<Released> {
        let begin = Time::now();
        // Hold the lock until enough replicas have confirmed the result.
        if self.has_acks && lock.save.is_some() {
            return boxed(self.release_once_saved(lock, begin)).await;
        }

        // Try a plain compare-and-delete first. If the lock has waiters, they have appended `+` to
        // its value and the comparison fails. We then fall back to the script that hands the lock
        // to the next waiter.
        let mut fast_path = Ok(());
        if has_wait_flag(lock) && lock.save.is_none() {
            let connection = self.connection_within(lock.timeout).await?;
            let answer = connection
                .free_unwaited(lock, left(lock.timeout, begin))
                .await;
            if let Ok(freed) = answer
                && (freed == Freed::Released || !connection.link.capabilities.has_scripts)
            {
                return Ok(released(freed));
            }
            fast_path = answer.map(drop);
        }

        // Box the slow path to keep the future small.
        boxed(self.release_by_script(lock, fast_path, begin)).await
    }

    async fn raise(&self, locks: &[Lock<'_>], token: FencingToken) -> Result<()> {
        if self.try_raise(locks, token).await? {
            return Ok(());
        }
        Err(StoreError::transient(format!(
            "the clock on {} is more than a day behind another node's clock; synchronize the \
             clocks",
            self.address()
        )))
    }

    async fn on_owner<T: Send>(
        &self,
        lock: &Lock<'_>,
        request: impl for<'a> Fn(&'a Server, &'a Lock<'a>) -> Boxed<'a, Result<T>> + Send,
    ) -> Result<T> {
        request(self, lock).await
    }

    async fn pools(&self) -> Result<Vec<Arc<Pool>>> {
        Ok(vec![self.pool.clone()])
    }

    async fn diagnose(&self, timeout: Duration) -> Vec<Finding> {
        self.findings(timeout).await
    }

    async fn subscribe(&self, wakeups: &Wakeups) -> StoreError {
        self.try_to_publish().await;
        self.pool.connector.subscribe(wakeups).await
    }
}

impl Server {
    pub(crate) fn new(target: Target, setup: &Arc<Setup>) -> Server {
        Server {
            pool: Pool::new(Connector::new(target, setup.clone())),
            is_checked: Arc::default(),
            tried_to_publish: Arc::default(),
            has_acks: setup.config.acks() > 0,
            asking: false,
        }
    }

    /// Connects to the server. The first call also checks the server's settings and our user's
    /// permissions for `key`.
    pub(super) async fn connect_and_check(&self, key: &str) -> Result<()> {
        let connection = self.connection().await?;
        if !self.is_checked.load(Ordering::Relaxed) {
            let ((), topology, rights) = join3(
                boxed(connection.check()),
                boxed(connection.check_topology()),
                boxed(connection.check_rights(key)),
            )
            .await;
            topology.and(rights)?;

            // Set the flag last, so that the next call repeats the checks if any of them failed.
            self.is_checked.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns a view of this node that sends `ASKING` before each command, for a slot that is
    /// migrating to it.
    pub(crate) fn asking(&self) -> Server {
        Server {
            asking: true,
            ..self.clone()
        }
    }

    pub(crate) fn address(&self) -> &str {
        &self.pool.connector.endpoint.address
    }

    /// Returns the current runtime's connection, and opens it within `timeout` if necessary.
    pub(crate) fn connection_within(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Arc<Connection>>> {
        if !self.asking {
            return Either::Left(self.pool.get(timeout));
        }
        Either::Right(boxed(self.pool.get(timeout).map_ok(|it| it.asking())))
    }

    /// Like [`connection_within`](Self::connection_within), with the whole connect timeout.
    fn connection(&self) -> impl Future<Output = Result<Arc<Connection>>> {
        self.connection_within(self.connect_timeout())
    }

    fn connect_timeout(&self) -> Duration {
        self.pool.connector.connect_timeout()
    }

    /// Acquires all locks, or none, without waiting for replicas.
    pub(crate) async fn acquire_unconfirmed(
        &self,
        locks: &[Lock<'_>],
        kind: AcquireKind<'_>,
    ) -> Result<AcquireReply> {
        self.connection().await?.acquire(locks, kind, None).await
    }

    /// Raises each lock's stored fencing token to `token`. Returns `false` if the server rejects
    /// the token for being more than a day ahead of the server's clock.
    pub(crate) async fn try_raise(&self, locks: &[Lock<'_>], token: FencingToken) -> Result<bool> {
        let connection = self.connection().await?;
        let answer = connection
            .call(
                &RAISE,
                &|eval| raise(eval, locks, token, connection.identity()),
                timeout_of(locks),
            )
            .await?;
        Ok(connection.number(&answer)? == 1)
    }

    /// Runs a script that returns an integer for each lock, in one pipeline.
    pub(crate) async fn run_all(
        &self,
        script: &'static Script,
        locks: &[Lock<'_>],
    ) -> Vec<Result<i64>> {
        let begin = Time::now();
        match self.connection_within(timeout_of(locks)).await {
            Ok(_) if locks.is_empty() => Vec::new(),
            Ok(connection) => connection.run_all(&|_| script, locks, begin).await,
            Err(error) => vec![Err(error); locks.len()],
        }
    }

    /// Renews each lock, normally without waiting for replicas. With `replica_acks`, waits if the
    /// request is for a single lock with a result to save. With `replica_acks` or a running attempt,
    /// also waits if a network partition might have isolated the primary.
    pub(crate) async fn renew_all(&self, locks: &[Lock<'_>]) -> Vec<Result<Renewed>> {
        if let [lock] = locks
            && self.has_acks
            && lock.save.is_some()
        {
            return vec![boxed(self.save_confirmed(lock)).await.and_then(renewed)];
        }

        self.renew_unconfirmed(locks)
            .await
            .into_iter()
            .map(|answer| answer.map(RenewReply::parse).and_then(renewed))
            .collect()
    }

    async fn renew_unconfirmed(&self, locks: &[Lock<'_>]) -> Vec<Result<i64>> {
        let begin = Time::now();
        let connection = match self.connection_within(timeout_of(locks)).await {
            Ok(connection) => connection,
            Err(error) => return vec![Err(error); locks.len()],
        };
        let mut replies = connection.renew(locks, begin).await;

        // Check whether a partition has cut off the primary. A renewal that saves a result skips
        // this check, because it waits for the replicas separately, with the full timeout.
        let is_saving = matches!(locks, [lock] if lock.save.is_some());
        let checks_attempts = !connection.skips(ServerCheck::Replication);
        let is_at_risk = |lock: &Lock<'_>, reply: &Result<i64>| {
            let is_checked = self.has_acks || checks_attempts && lock.has_attempt;
            is_checked && matches!(reply, Ok(it) if RenewReply::parse(*it) == RenewReply::Extended)
        };

        if !is_saving
            && zip(locks, &replies).any(|(lock, reply)| is_at_risk(lock, reply))
            && let Err(error) = boxed(connection.check_isolation(timeout_of(locks))).await
        {
            for (lock, reply) in zip(locks, &mut replies) {
                if is_at_risk(lock, reply) {
                    *reply = Err(error.clone());
                }
            }
        }
        replies
    }

    /// Renews one lock.
    pub(crate) async fn renew_one(&self, lock: &Lock<'_>) -> Result<Renewed> {
        self.renew_all(&[*lock]).await.pop().unwrap_or_else(too_few)
    }

    /// Checks that the server accepts requests. Retries once if the connection was closed.
    pub(crate) async fn ping(&self, lock: &Lock<'_>) -> Result<()> {
        match self.connection().await?.ping(lock).await {
            Err(error) if error.is_interrupted() => self.connection().await?.ping(lock).await,
            answer => answer,
        }
    }

    /// Issues a new fencing token. Returns `None` if the lock isn't ours.
    pub(crate) async fn mint(&self, lock: &Lock<'_>) -> Result<Option<FencingToken>> {
        let connection = self.connection().await?;
        let confirmation = self.confirmation_if(self.has_acks, &connection).await?;

        let eval = Eval::One(&MINT, lock, None);
        let minting = connection.execute_via(confirmation.as_ref(), eval, lock.timeout);
        let token = FencingToken::new(connection.int_reply(minting.await)?.unsigned_abs());
        let token = token.filter(|token| *token > FencingToken::MIN);

        if let (Some(_), Some(confirmation)) = (token, &confirmation) {
            boxed(confirmation.confirm(Need::Lock, lock.timeout)).await?;
        }
        Ok(token)
    }

    /// Reads a lock's saved result. With `replica_acks`, waits for the replicas to confirm it.
    pub(crate) async fn result(&self, lock: &Lock<'_>) -> Result<Option<String>> {
        let saved = self.connection().await?.result(lock).await?;
        let must_confirm = saved.is_some() && self.has_acks && !lock.is_of_holder;
        if must_confirm && !boxed(self.confirm_result(lock)).await? {
            return Ok(None);
        }
        Ok(saved)
    }

    /// Deletes a lock's saved result. Returns `true` if there was one.
    pub(crate) async fn forget(&self, lock: &Lock<'_>) -> Result<bool> {
        self.connection().await?.forget(lock).await
    }

    /// Compares and swaps a lock's saved result, and waits for replicas if the new result needs
    /// that.
    pub(crate) async fn replace_result(
        &self,
        lock: &Lock<'_>,
        replacement: Replacement<'_>,
    ) -> Result<Option<String>> {
        let connection = self.connection_within(lock.timeout).await?;
        if lock.starts_attempt {
            return boxed(connection.start_attempt(&self.pool.connector, lock, replacement)).await;
        }

        let must_confirm =
            self.has_acks && !lock.is_of_holder && replacement.new_result().is_some();
        let confirmation = self.confirmation_if(must_confirm, &connection).await?;
        let replacing = connection.replace_result(lock, replacement, confirmation.as_ref());
        let found = replacing.await?;

        if let Some(confirmation) = confirmation.filter(|_| found.as_deref() == replacement.old) {
            let confirmed = boxed(confirmation.confirm(Need::Lock, lock.timeout)).await;
            // The swap has been applied, so the caller must not conclude that nothing was done.
            confirmed.map_err(StoreError::after_unanswered)?;
        }
        Ok(found)
    }

    /// Runs `STATUS` or `REVOKE`.
    pub(crate) async fn inspect(
        &self,
        script: &'static Script,
        lock: &Lock<'_>,
    ) -> Result<LockStatus> {
        self.connection().await?.inspect(script, lock).await
    }

    /// Checks once whether our user may publish, and logs a warning if not. The scripts ignore
    /// failed notifications, so the missing permission would otherwise go unnoticed.
    async fn try_to_publish(&self) {
        if self.tried_to_publish.swap(true, Ordering::Relaxed) {
            return;
        }

        let Ok(connection) = self.connection().await else {
            return;
        };
        if let Err(error) = connection.try_to_publish(self.connect_timeout()).await {
            warn!(
                target: "distlock",
                %error,
                "can't notify waiting callers, so they will poll instead, which is slower but \
                 still safe"
            );
        }
    }
}

/// Converts the server's reply to a `Renewed`, or to an error if the lock was revoked.
fn renewed(answer: RenewReply) -> Result<Renewed> {
    match answer {
        RenewReply::Extended | RenewReply::OnlySaved => Ok(Renewed::Extended),
        RenewReply::Lost => Ok(Renewed::Lost),
        RenewReply::Revoked => Err(StoreError::revoked()),
    }
}

impl SendHeartbeats for Server {
    async fn send(&self, locks: &[Lock<'_>], extra: Duration) -> Result<Refusals> {
        self.connection_within(timeout_of(locks))
            .await?
            .heartbeats(locks, extra)
            .await
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Redis at {}", self.address())
    }
}
