//! The API for operators to find and resolve keys in doubt. A key is in doubt if a call with
//! `at_most_once` has started its work, and has saved no result.

use serde::Serialize;

use crate::base::erased::boxed;
use crate::call::at_most_once::{Forget, PendingRecovery};
use crate::types::key::Key;
use crate::{Doubt, Lease, LockError, LockManager, Recovery};

/// # Resolve calls in doubt
impl LockManager {
    /// Lists the keys in doubt that begin with `prefix`, the oldest first.
    ///
    /// This sends a few requests for each doubt and each running call. To find them, most stores
    /// scan the names of all their keys. So call it from a job or by hand, and not in each request.
    ///
    /// # Errors
    ///
    /// [`LockError::Store`] if the store can't be reached, or refuses the request.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let pay = || locks.lock("order:42").idempotent(Duration::from_secs(86_400)).at_most_once();
    /// let timeout: Result<u32, Box<dyn std::error::Error>> =
    ///     pay().run(async { Err("no answer".into()) }).await;
    ///
    /// assert_eq!(locks.doubts("order:").await?[0].key, "order:42");
    /// locks.resolve("order:42", &7).await?; // the provider says that it has charged
    /// assert_eq!(pay().run(async { Ok::<_, Box<dyn std::error::Error>>(8) }).await.ok(), Some(7));
    /// # Ok(()) }
    /// ```
    pub async fn doubts(&self, prefix: &str) -> Result<Vec<Doubt>, LockError> {
        self.engine.migrated().await?;
        self.engine
            .doubts(prefix, self.operator_timeout())
            .await
            .map_err(|source| self.engine.store_error("list the keys in doubt", 1, source))
    }

    /// Tells who has left `key` in doubt, and when. Returns `None` if the key has a result, if its
    /// call still runs, or if none has begun.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidKey`] if the key is empty or too long, and those of
    /// [`doubts`](Self::doubts).
    pub async fn doubt(&self, key: impl Into<String>) -> Result<Option<Doubt>, LockError> {
        let key = self.engine.key(key.into())?;
        self.engine.migrated().await?;
        self.engine
            .doubt(&key, self.operator_timeout())
            .await
            .map_err(|source| {
                self.engine
                    .store_error(format!("read the mark of `{key}`"), 1, source)
            })
    }

    /// Ends a doubt as the function's `recover` would, but never runs the function. Use it for work
    /// that nobody retries.
    ///
    /// `lookup` searches for the effect of the interrupted attempt. It runs under the key's lock, so
    /// give it a timeout. [`Lease::doubt`] tells it when the attempt began. If several functions
    /// share a key, choose the look-up by [`Doubt::name`].
    ///
    /// - `Some` is saved as the function's result, so it must have the type of that `Ok` value.
    /// - `None` ends the doubt only if `lookup` began after the attempt's `settle` had passed. If the
    ///   attempt's call had no `settle`, that time is 24 hours. In case `lookup` has searched for the
    ///   wrong id, a retry still asks its own `recover` once, for as long as a result would be kept.
    /// - An `Err` is returned, and keeps the doubt.
    ///
    /// If the key is no longer in doubt about this very attempt, `lookup` isn't polled. Don't start
    /// its request before this call, as by spawning it: an earlier `None` proves nothing.
    ///
    /// Kubernetes doesn't report a mark's age. So there a lock manager first watches the mark for
    /// `settle`, for up to 15 minutes.
    ///
    /// `docs/recipes/reconcile.md` has a complete job.
    ///
    /// # Errors
    ///
    /// Returns the error of `lookup`, or any error of [`resolve`](Self::resolve).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, `lookup` is dropped, too. If that had ended, the doubt may be ended
    /// or not.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// # use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// # let locks = LockManager::in_memory();
    /// # let pay = locks.lock("order:42").idempotent(Duration::from_secs(86_400)).at_most_once();
    /// # let _: Result<u32, Box<dyn std::error::Error>> = pay.run(async { Err("".into()) }).await;
    /// # async fn find_charge(id: u64) -> Result<Option<u32>, LockError> { Ok((id == 42).then_some(7)) }
    /// // The payments have `key = "order:<id>"`, with a number as the id.
    /// for doubt in locks.doubts("order:").await? {
    ///     let Some(id) = doubt.key_part("order:<id>", "id") else {
    ///         println!("{} is no payment's key", doubt.key);
    ///         continue;
    ///     };
    ///
    ///     match locks.recover(&doubt, find_charge(id)).await {
    ///         Ok(outcome) => println!("order {id}: {outcome:?}"),
    ///         Err(error) => println!("order {id} stays in doubt: {error}"),
    ///     }
    /// }
    /// assert!(locks.doubts("order:").await?.is_empty());
    /// # Ok(()) }
    /// ```
    pub async fn recover<T, E>(
        &self,
        doubt: &Doubt,
        lookup: impl Future<Output = Result<Option<T>, E>>,
    ) -> Result<Recovery<T>, E>
    where
        T: Serialize,
        E: From<LockError>,
    {
        let locked = async {
            let lease = Lease::current().unwrap_or_else(Lease::none);
            let beginning = PendingRecovery::begin(self.engine.clone(), lease, doubt);
            let Some(recovery) = boxed(beginning).await? else {
                return Ok(Recovery::Changed);
            };

            let found = lookup.await?;
            Ok(match found {
                Some(result) => recovery.found(result).await?,
                None => recovery.found_nothing().await?,
            })
        };

        self.lock(doubt.key.as_str()).run(locked).await
    }

    /// Ends a doubt with the result that you have found out. Later calls get `result` as if their
    /// function had returned it in an `Ok`. Returns `false`, and saves nothing, if the key isn't in
    /// doubt. If the work wasn't done, call [`forget_doubt`](Self::forget_doubt) instead.
    ///
    /// This also corrects a [`recover`](Self::recover) that has missed the result, unless a call has
    /// run since.
    ///
    /// Nothing checks that `result` has the function's type. If it doesn't, calls ask
    /// `recover`, or get [`LockError::UnreadableResult`]. Call this again to correct it.
    ///
    /// # Errors
    ///
    /// - [`LockError::Busy`] while a call holds the key.
    /// - [`LockError::InvalidOption`] if `result` can't become JSON, or is too large.
    /// - Those of [`doubt`](Self::doubt).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the result may be saved or not.
    pub async fn resolve(
        &self,
        key: impl Into<String>,
        result: &impl Serialize,
    ) -> Result<bool, LockError> {
        self.lock(key)
            .run(async {
                self.engine
                    .clone()
                    .resolve(&Lease::current().unwrap_or_else(Lease::none), result)
                    .await
            })
            .await
    }

    /// Ends a doubt whose work you know wasn't done, so that the next call runs the function.
    /// Returns `false`, and deletes nothing, if the key isn't in doubt about this very attempt: it
    /// has a result by now, or another attempt has begun.
    ///
    /// Unlike [`forget`](Self::forget), this refuses while the attempt's effect may still appear.
    /// Like it, this may wait for one `ttl` after a crash. Kubernetes doesn't report a mark's age,
    /// so there this also watches the mark for `settle`, for up to 15 minutes.
    ///
    /// # Errors
    ///
    /// - [`LockError::InDoubt`] with a `retry_after`, until the `settle` of the attempt's call has
    ///   passed. Look for its effect again after that time.
    /// - Those of [`forget`](Self::forget).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the doubt may be ended or not.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let pay = || locks.lock("order:42").idempotent(Duration::from_secs(86_400)).at_most_once();
    /// let timeout: Result<u32, Box<dyn std::error::Error>> =
    ///     pay().run(async { Err("no answer".into()) }).await;
    ///
    /// let doubt = locks.doubt("order:42").await?.unwrap();
    /// assert!(locks.forget_doubt(&doubt).await?); // the provider says that it hasn't charged
    /// assert!(!locks.forget_doubt(&doubt).await?);
    /// # Ok(()) }
    /// ```
    pub async fn forget_doubt(&self, doubt: &Doubt) -> Result<bool, LockError> {
        self.forget_marked(&Key::new(doubt.key.clone())?, Forget::Doubt(doubt))
            .await
    }

    /// Clears the mark of `key`, and deletes its result. Returns `false`, and does nothing, if
    /// there is no mark.
    pub(crate) async fn forget_with_mark(&self, key: &Key) -> Result<bool, LockError> {
        let failed = |source| LockError::store(format!("forget the result of `{key}`"), source);
        Ok(self.engine.has_mark(key).await.map_err(failed)?
            && self.forget_marked(key, Forget::All).await?)
    }

    /// Deletes `what` under the key's lock, so that it removes neither the mark of a running call
    /// nor the result of the next call.
    async fn forget_marked(&self, key: &Key, what: Forget<'_>) -> Result<bool, LockError> {
        let engine = &self.engine;
        let locked = async {
            let lease = Lease::current().unwrap_or_else(Lease::none);
            Ok(engine.clone().forget_marked(key, what, Some(&lease)).await)
        };

        let request = match what {
            // A call that waited would delete the result of the very call that it has waited for.
            Forget::All => self.lock(key.clone()).retry(0),
            Forget::Doubt(_) => self.lock(key.clone()),
        };

        match request.run(locked).await {
            // A full store grants no lock, but still deletes. Without the lock, only the key's
            // status shows whether the mark's call is running.
            Err(error) if is_refusal(&error) && self.status(key.clone()).await.is_ok() => {
                engine.clone().forget_marked(key, what, None).await
            }
            forgotten => forgotten?,
        }
    }
}

/// Returns whether the store has answered with this error.
fn is_refusal(error: &LockError) -> bool {
    matches!(error, LockError::Store { source, .. } if !source.is_unanswered())
}
