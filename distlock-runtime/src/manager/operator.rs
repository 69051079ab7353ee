//! The API that operators use to inspect and revoke locks: `status`, `list` and `revoke`.
//!
//! A holder's `since` isn't reset when one call hands the lock directly to another. On PostgreSQL,
//! it is reset while the lock is still held if a nested call needs a new fencing token.
//!
//! On etcd, ZooKeeper and Kubernetes, `remaining` is estimated by comparing the holder's wall clock
//! with your machine's. A crashed holder whose lease has expired is still shown, with a `remaining`
//! of 0, until its entry is deleted from the store. On Kubernetes, such a holder is shown for only
//! a few seconds.
//!
//! On etcd, ZooKeeper and Kubernetes, `revoke` restarts the holder's lease, as a renewal would. If
//! the holder doesn't release the lock, the next caller therefore has to wait for a full lease,
//! counted from the revocation.
//!
//! On Redis, only the first 10,000 holders and waiters of a key are shown. `list` may miss a lock
//! during a failover or a Redis Cluster slot migration.

use std::fmt;
use std::future::ready;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};

use crate::base::erased::{boxed, join_all};
use crate::request::key_only;
use crate::store::token::Token;
use crate::store::{Holder, Lock, LockStatus, MARK_SUFFIX, Store, StoreError, last_answer};
use crate::types::key::Key;
use crate::{LockError, LockManager, events};

/// The minimum timeout for operator requests. They take more work than ordinary lock requests, and
/// a slow reply doesn't put a lease at risk.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How often `revoke` reads the holders of a lock that keeps changing hands before it gives up.
const MAX_REVOKE_ROUNDS: usize = 16;

/// How many holders of a shared lock are revoked concurrently.
const MAX_CONCURRENT_REVOCATIONS: usize = 8;

/// # Inspect locks
impl LockManager {
    /// Returns the current status of the lock on `key`.
    ///
    /// The status shows who holds the lock, since when, and how much time is left on the lease. It
    /// also shows who is waiting, and whether the key has a saved result.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidKey`] if the key is empty or too long.
    /// - [`LockError::ForeignValue`] if the key contains something other than a lock.
    /// - [`LockError::Store`] if the store is unreachable or rejects the request.
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::builder().url("memory://").owner("web-1").build().await?;
    /// let _guard = locks.lock("order:42").acquire().await?;
    /// assert_eq!(locks.status("order:42").await?.holders[0].owner, "web-1");
    /// # Ok(()) }
    /// ```
    #[doc(alias("is_locked", "holder", "owner"))]
    pub async fn status(&self, key: impl Into<String>) -> Result<LockStatus, LockError> {
        let key = self.engine.key(key.into())?;
        self.engine.migrated().await?;

        self.engine
            .store
            .status(self.lock_for(&key))
            .await
            .map_err(|error| failed("look at", &key, error))
    }

    /// Lists the currently held locks whose keys start with `prefix`.
    ///
    /// Each lock appears once, in no particular order. Keys that only have a saved result aren't
    /// listed.
    ///
    /// The list is fetched one page at a time as you iterate, so the store can keep serving other
    /// clients. It isn't a snapshot. It includes every lock that is held for the whole iteration,
    /// and may include locks that are acquired or released in the meantime.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::in_memory();
    /// let _guard = locks.lock_all(["order:1", "order:2", "report"]).acquire().await?;
    ///
    /// let mut orders = locks.list("order:");
    /// while let Some(lock) = orders.next_lock().await? {
    ///     println!("{} has {} holders", lock.key, lock.holders.len());
    /// }
    /// assert_eq!(locks.list("").into_vec().await?.len(), 3);
    /// # Ok(()) }
    /// ```
    pub fn list<'a>(&'a self, prefix: &'a str) -> LockList<'a> {
        let pages = async move {
            self.engine.migrated().await?;
            let pages = self.engine.store.list(prefix, self.operator_timeout());
            Ok::<_, LockError>(pages.map_err(|source| LockError::store("list the locks", source)))
        };
        LockList(
            stream::once(pages)
                .try_flatten()
                .map_ok(|page| stream::iter(page).map(Ok))
                .try_flatten()
                // Hide locks on the keys that store at-most-once marks. These locks are internal:
                // custom stores acquire them to replace a mark.
                .try_filter(|status| ready(!status.key.ends_with(MARK_SUFFIX)))
                .boxed(),
        )
    }

    /// Revokes the lock from its holders, or only from the one with `token`. This is
    /// `LockManager::revoke` without the extra handling for jobs.
    pub(crate) async fn revoke_holders(
        &self,
        key: String,
        token: Option<&str>,
    ) -> Result<Vec<Holder>, LockError> {
        let key = self.engine.key(key)?;
        self.engine.migrated().await?;

        let (store, lock) = (&self.engine.store, self.lock_for(&key));
        let holders = match token {
            Some(token) => store.revoke_token(Lock { token, ..lock }).await,
            None => boxed(revoke_by_tokens(&**store, lock)).await,
        };
        let holders = holders.map_err(|error| failed("revoke", &key, error))?;

        let (mut revoked, others): (Vec<_>, Vec<_>) = holders
            .into_iter()
            .partition(|holder| holder.is_revoked && !holder.is_kept_by_transaction);
        events::revoked(self.engine.shown_keys, &key, &revoked);

        for holder in revoked.iter_mut().filter(|holder| holder.is_suspended()) {
            let released = self.release_suspended(lock, holder).await;
            released.map_err(|error| failed("release the suspended", &key, error))?;
            holder.remaining = Some(Duration::ZERO);
        }

        let text = match others.first() {
            None => return Ok(revoked),
            Some(Holder {
                owner,
                is_kept_by_transaction: true,
                ..
            }) => {
                format!(
                    "the lock is held by an open transaction from {owner}; end that \
                         transaction with `pg_terminate_backend`"
                )
            }
            Some(Holder { owner, .. }) => {
                format!(
                    "the holder, {owner}, doesn't use distlock and wouldn't notice the \
                         revocation; stop that program instead"
                )
            }
        };
        Err(failed("revoke", &key, StoreError::permanent(text)))
    }

    /// Releases a suspended lock, which has no holder to release it. This is safe because no code
    /// is running under the lock.
    async fn release_suspended(&self, lock: Lock<'_>, holder: &Holder) -> Result<(), StoreError> {
        let locks = [Lock {
            token: holder.token.as_deref().unwrap_or_default(),
            owner: &holder.owner,
            ..lock
        }];

        last_answer(&locks, &*self.engine.store, Store::release).await?;
        Ok(())
    }

    pub(crate) fn operator_timeout(&self) -> Duration {
        self.engine.defaults.command_timeout.max(MIN_TIMEOUT)
    }

    /// Builds the `Lock` argument for a store request that doesn't need a token or a ttl.
    fn lock_for<'a>(&self, key: &'a Key) -> Lock<'a> {
        key_only(key.as_str(), self.operator_timeout())
    }
}

/// Revokes all holders of a lock, and returns them along with any holders that can't be revoked.
///
/// Each request names one holder's token, so a delayed request can't stop a later holder.
pub(super) async fn revoke_by_tokens(
    store: &dyn Store,
    lock: Lock<'_>,
) -> Result<Vec<Holder>, StoreError> {
    for _ in 0..MAX_REVOKE_ROUNDS {
        let mut holders = store.status(lock).await?.holders;
        let mut tokens = Vec::new();
        for holder in &holders {
            tokens.extend(holder.token.clone().filter(|token| !tokens.contains(token)));
        }

        // A holder without a token is another program, which can't be revoked.
        holders.retain(|holder| holder.token.is_none());
        if tokens.is_empty() {
            return revoke_nobody(store, lock).await.map(|()| holders);
        }

        for tokens in tokens.chunks(MAX_CONCURRENT_REVOCATIONS) {
            let requests = tokens
                .iter()
                .map(|token| store.revoke_token(Lock { token, ..lock }));
            for revoked in join_all(requests).await {
                holders.extend(revoked?);
            }
        }

        // If all the tokens are gone, the lock isn't necessarily free. It may have been suspended,
        // resumed or acquired again since the read.
        if !holders.is_empty() {
            return Ok(holders);
        }
    }

    Err(StoreError::transient(
        "the lock keeps changing hands faster than its holders can be revoked; try again",
    ))
}

/// Sends a revocation that matches no holder, for a lock that has nobody to revoke.
///
/// An operator expects two things even then. The command fails if the store can't revoke locks, and
/// a store whose clock was set back repairs the lock's queue.
async fn revoke_nobody(store: &dyn Store, lock: Lock<'_>) -> Result<(), StoreError> {
    let unused = Token::new();
    let token = unused.as_str();
    store.revoke_token(Lock { token, ..lock }).await.map(drop)
}

/// Converts a store error into a `LockError`. `verb` describes the failed operation in the message.
fn failed(verb: &str, key: &Key, source: StoreError) -> LockError {
    if source.is_foreign() {
        return LockError::ForeignValue {
            key: key.to_string(),
            found: source.to_string(),
        };
    }
    LockError::store(format!("{verb} lock `{key}`"), source)
}

/// A `Stream` of the locks returned by [`LockManager::list`].
///
/// The stream ends after an error. You can drop it at any time.
#[must_use = "the list is a stream and does nothing unless polled"]
pub struct LockList<'a>(BoxStream<'a, Result<LockStatus, LockError>>);

impl LockList<'_> {
    /// Returns the next lock, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Store`] if the store is unreachable or rejects the request.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Dropping the future doesn't remove a lock from the stream.
    pub async fn next_lock(&mut self) -> Result<Option<LockStatus>, LockError> {
        self.0.try_next().await
    }

    /// Collects the remaining locks into a `Vec`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`next_lock`](Self::next_lock).
    pub async fn into_vec(self) -> Result<Vec<LockStatus>, LockError> {
        self.0.try_collect().await
    }
}

impl Stream for LockList<'_> {
    type Item = Result<LockStatus, LockError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for LockList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockList").finish_non_exhaustive()
    }
}
