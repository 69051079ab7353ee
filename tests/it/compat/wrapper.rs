//! A custom backend that wraps another one. It forwards every method, records the requests, and
//! fails on demand.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use distlock::FencingToken;
use distlock::backend::{
    Acquired, AcquiredAll, Attempt, Backend, BackendError, BoxFuture, Entry, Listener, Released,
    Renewed, Route, Turn,
};

pub(super) struct Wrapper {
    inner: Box<dyn Backend>,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The value passed to each `acquire` call.
    pub(super) values: Vec<String>,
    pub(super) waits: u32,
    pub(super) renewals: u32,
    pub(super) releases: u32,
    /// The error that the next `acquire` call returns.
    pub(super) error: Option<BackendError>,
    pub(super) route: Option<Arc<dyn Route>>,
}

impl Wrapper {
    pub(super) fn around(inner: impl Backend) -> Arc<Wrapper> {
        Arc::new(Wrapper {
            inner: Box::new(inner),
            state: Mutex::default(),
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl fmt::Debug for Wrapper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Backend for Wrapper {
    fn prepare(&self) -> BoxFuture<'_, Result<(), BackendError>> {
        self.inner.prepare()
    }

    fn place(&self, key: &str) -> usize {
        self.inner.place(key)
    }

    fn reuses_values(&self) -> bool {
        self.inner.reuses_values()
    }

    fn acquires_all_at_once(&self) -> bool {
        self.inner.acquires_all_at_once()
    }

    fn only_exclusive(&self) -> Option<&'static str> {
        self.inner.only_exclusive()
    }

    fn passed_on(&self, entry: Entry<'_>) {
        self.inner.passed_on(entry);
    }

    fn acquire<'a>(
        &'a self,
        entry: Entry<'a>,
        attempt: Attempt,
        route: &'a mut Option<Arc<dyn Route>>,
    ) -> BoxFuture<'a, Result<Acquired, BackendError>> {
        let mut state = self.state();
        state.values.push(entry.value.to_owned());
        route.clone_from(&state.route);
        match state.error.take() {
            Some(error) => Box::pin(async { Err(error) }),
            None => self.inner.acquire(entry, attempt, route),
        }
    }

    fn wait<'a>(
        &'a self,
        entry: Entry<'a>,
        route: &'a mut Option<Arc<dyn Route>>,
    ) -> BoxFuture<'a, Result<Turn, BackendError>> {
        self.state().waits += 1;
        self.inner.wait(entry, route)
    }

    fn listen<'a>(
        &'a self,
        waiter: &'a str,
        listener: &'a dyn Listener,
    ) -> BoxFuture<'a, BackendError> {
        self.inner.listen(waiter, listener)
    }

    fn acquire_all<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
        route: &'a mut Option<Arc<dyn Route>>,
    ) -> BoxFuture<'a, Result<AcquiredAll, BackendError>> {
        self.inner.acquire_all(entries, route)
    }

    fn mint<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
    ) -> BoxFuture<'a, Result<Option<FencingToken>, BackendError>> {
        self.inner.mint(entries)
    }

    fn release<'a>(&'a self, entry: Entry<'a>) -> BoxFuture<'a, Result<Released, BackendError>> {
        self.state().releases += 1;
        self.inner.release(entry)
    }

    fn renew<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
    ) -> BoxFuture<'a, Vec<Result<Renewed, BackendError>>> {
        self.state().renewals += 1;
        self.inner.renew(entries)
    }

    fn release_all<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
    ) -> BoxFuture<'a, Vec<Result<Released, BackendError>>> {
        self.state().releases += 1;
        self.inner.release_all(entries)
    }
}
