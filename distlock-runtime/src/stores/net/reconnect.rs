//! One attempt to connect at a time, which all callers share.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::store::StoreError;

/// `None` while the attempt is under way.
pub(crate) type Progress<C> = Option<Result<Arc<C>, StoreError>>;

pub(crate) trait Usable {
    /// Whether new requests may use this connection.
    fn is_usable(&self) -> bool;
}

/// The latest attempt. It counts as under way for as long as its sender lives.
pub(crate) struct Reconnect<C>(Option<watch::Receiver<Progress<C>>>);

impl<C: Usable> Reconnect<C> {
    pub(crate) fn new() -> Self {
        Reconnect(None)
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.0.is_some()
    }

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

    pub(crate) fn failure(&self) -> Option<StoreError> {
        self.0.as_ref()?.borrow().as_ref()?.as_ref().err().cloned()
    }

    /// Returns the attempt if it is under way, or has opened a connection that works.
    pub(crate) fn current(&self) -> Option<watch::Receiver<Progress<C>>> {
        self.0.clone().filter(|attempt| match &*attempt.borrow() {
            None => attempt.has_changed().is_ok(),
            Some(outcome) => outcome
                .as_ref()
                .is_ok_and(|connection| connection.is_usable()),
        })
    }

    /// Returns the current attempt. If there is none, this begins another and also returns its
    /// sender: the caller has to make it.
    pub(crate) fn join(
        &mut self,
    ) -> (
        watch::Receiver<Progress<C>>,
        Option<watch::Sender<Progress<C>>>,
    ) {
        if let Some(attempt) = self.current() {
            return (attempt, None);
        }
        let (sender, attempt) = watch::channel(None);
        self.0 = Some(attempt.clone());
        (attempt, Some(sender))
    }
}

pub(crate) fn runtime() -> Result<Handle, StoreError> {
    Handle::try_current().map_err(|_| {
        StoreError::permanent("no Tokio runtime is running here; one with I/O and time is needed")
    })
}
