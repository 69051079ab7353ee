//! The option `idempotent`, without the attribute.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{DetachableRequest, LockRequest, OnDrop};
use crate::LockError;
use crate::call::{LeaseCell, Prepared, Returned, by_outcome, of_prepared, run};
use crate::request::Identity;

/// Asks for a lock under which some work is done once. [`LockRequest::idempotent`] makes it. Set
/// the other options before that.
#[derive(Debug)]
#[must_use = "nothing runs until `run` is awaited"]
pub struct IdempotentRequest {
    pub(super) request: LockRequest,
    /// The name and the fingerprint. An invalid one is reported by `check` or `run`.
    identity: Result<Identity, LockError>,
}

/// # Save and replay the result
impl LockRequest {
    /// Makes the call idempotent: if the work succeeds, its result is kept for this time. Until
    /// then, every call with the same key gets that result, and the work isn't done again. Range: 1
    /// s to 365 days.
    ///
    /// With several keys, the result belongs to the key that is given first.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let day = Duration::from_secs(24 * 60 * 60);
    /// let pay = |receipt: u32| {
    ///     locks.lock("order:42").idempotent(day).run(async move { Ok::<_, LockError>(receipt) })
    /// };
    /// assert_eq!(pay(1).await?, 1);
    /// assert_eq!(pay(2).await?, 1, "the order is paid");
    /// # Ok(()) }
    /// ```
    #[doc(alias("dedup", "deduplicate", "webhook"))]
    pub fn idempotent(self, keep: Duration) -> IdempotentRequest {
        let request = self.with(|options| options.idempotent(keep));
        IdempotentRequest {
            request,
            identity: Ok(Identity::default()),
        }
    }
}

/// # Run the work
impl IdempotentRequest {
    /// Returns the saved result of the key. If there is none, this runs `future` while the lock is
    /// held, and saves what it returns in an `Ok`.
    ///
    /// An `Err` isn't saved, so the next call runs its `future`.
    /// [`at_most_once`](Self::at_most_once) prevents that.
    ///
    /// # Errors
    ///
    /// Those of [`LockRequest::run`], and [`LockError::DifferentRequest`] and
    /// [`LockError::UnreadableResult`].
    ///
    /// # Cancel safety
    ///
    /// If the returned future is dropped, `future` is dropped, too, and the lock is freed. If
    /// `future` has ended by then, its result is saved. Otherwise the next call repeats the work:
    /// [`on_drop`](Self::on_drop) prevents that.
    pub fn run<T, E, F>(self, future: F) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        T: Serialize + DeserializeOwned,
        E: From<LockError>,
    {
        self.run_with(None, future)
    }

    /// Implements `run`. If `lease` is given, the call stores its lease there before `future`
    /// starts.
    pub(super) fn run_with<T, E, F>(
        self,
        lease: Option<LeaseCell>,
        future: F,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        T: Serialize + DeserializeOwned,
        E: From<LockError>,
    {
        let settling = by_outcome().saving(Returned::new().saving());
        let result_type = settling.result_type();
        let prepared = self.identity.and_then(|identity| {
            self.request.prepare(Identity {
                result_type,
                ..identity
            })
        });

        run(
            of_prepared(prepared.map(|prepared| Prepared { lease, ..prepared })),
            future,
            settling,
        )
    }
}

/// # Options
impl IdempotentRequest {
    /// Sets what makes two calls with the same key the same request: the amount of a payment, for
    /// example. If the saved result has another fingerprint, the call fails with
    /// [`LockError::DifferentRequest`].
    ///
    /// The order of fields, map entries and set elements doesn't count, and a null member equals an
    /// absent one. Only a hash is stored.
    pub fn fingerprint<T: Serialize + ?Sized>(self, of: &T) -> IdempotentRequest {
        IdempotentRequest {
            identity: self
                .identity
                .and_then(|identity| identity.with_fingerprint(of)),
            ..self
        }
    }

    /// Names the work, in 1 to 1,024 bytes. Requests and annotated functions with the same name
    /// share their results. If the saved result has another name, the call fails with
    /// [`LockError::DifferentRequest`].
    pub fn name(self, name: impl Into<String>) -> IdempotentRequest {
        IdempotentRequest {
            identity: self
                .identity
                .and_then(|identity| identity.named(name.into().into())),
            ..self
        }
    }

    /// Sets what happens to the work when the call is dropped. Default: [`OnDrop::Cancel`]. Set it
    /// last, right before `run`.
    pub fn on_drop(self, on_drop: OnDrop) -> DetachableRequest<IdempotentRequest> {
        DetachableRequest::new(self, on_drop)
    }

    /// Checks the keys and options, and that the store supports them. It sends nothing, so a
    /// program can call it when it starts.
    ///
    /// # Errors
    ///
    /// The [`LockError::InvalidKey`] or [`LockError::InvalidOption`] that [`run`](Self::run) would
    /// return.
    pub fn check(self) -> Result<(), LockError> {
        self.request.prepare(self.identity?).map(drop)
    }
}

/// # Run idempotent work
impl DetachableRequest<IdempotentRequest> {
    /// Returns the saved result, or runs `future` while the lock is held.
    ///
    /// # Errors
    ///
    /// Those of [`IdempotentRequest::run`].
    ///
    /// # Cancel safety
    ///
    /// See [`OnDrop`].
    pub fn run<T, E, F>(self, future: F) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: From<LockError> + Send + 'static,
    {
        self.run_by(future, IdempotentRequest::run)
    }
}
