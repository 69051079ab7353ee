//! Shares one connection attempt among all callers that need the connection.
//!
//! An attempt is a watch channel. One caller gets the sender and must connect, while the others
//! wait on receivers. A new attempt starts only if the previous one failed, its sender was dropped
//! without an outcome, or its connection is no longer usable.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::store::StoreError;

/// The outcome of an attempt, or `None` while it is in progress.
pub(crate) type ConnectState<C> = Option<Result<Arc<C>, StoreError>>;

/// A connection that can become unusable.
pub(crate) trait Usable {
    /// Returns `true` if new requests may use this connection.
    fn is_usable(&self) -> bool;
}

/// The latest connection attempt. An attempt is in progress until it has an outcome or its sender
/// is dropped.
pub(crate) struct Reconnect<C>(Option<watch::Receiver<ConnectState<C>>>);

impl<C: Usable> Reconnect<C> {
    pub(crate) fn new() -> Self {
        Reconnect(None)
    }

    /// Returns `true` if there has ever been an attempt.
    pub(crate) fn has_begun(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the latest attempt's connection, if it is usable.
    pub(crate) fn connection(&self) -> Option<Arc<C>> {
        self.0
            .as_ref()?
            .borrow()
            .as_ref()?
            .as_ref()
            .ok()
            .filter(|connection| connection.is_usable())
            .cloned()
    }

    /// Returns the latest attempt's error, if it has failed.
    pub(crate) fn failure(&self) -> Option<StoreError> {
        self.0.as_ref()?.borrow().as_ref()?.as_ref().err().cloned()
    }

    /// Returns the latest attempt if it is in progress, or has opened a connection that is still
    /// usable.
    pub(crate) fn current(&self) -> Option<watch::Receiver<ConnectState<C>>> {
        self.0.clone().filter(|attempt| match &*attempt.borrow() {
            // `has_changed` fails if the sender was dropped.
            None => attempt.has_changed().is_ok(),
            Some(outcome) => outcome
                .as_ref()
                .is_ok_and(|connection| connection.is_usable()),
        })
    }

    /// Returns the [current](Self::current) attempt. If there is none, starts a new attempt and
    /// also returns its sender. In that case, the caller must connect and send the outcome.
    pub(crate) fn join(
        &mut self,
    ) -> (
        watch::Receiver<ConnectState<C>>,
        Option<watch::Sender<ConnectState<C>>>,
    ) {
        if let Some(attempt) = self.current() {
            return (attempt, None);
        }

        let (sender, attempt) = watch::channel(None);
        self.0 = Some(attempt.clone());
        (attempt, Some(sender))
    }
}

/// Returns the current Tokio runtime, or an error that explains that a runtime is required.
pub(crate) fn runtime() -> Result<Handle, StoreError> {
    Handle::try_current().map_err(|_| {
        StoreError::permanent(
            "no Tokio runtime is running on this thread; call distlock from a Tokio runtime that \
             has I/O and timers enabled",
        )
    })
}
