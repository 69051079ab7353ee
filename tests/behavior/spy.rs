//! A store wrapper that counts, delays and drops requests.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distlock::FencingToken;
use distlock::store::{
    Acquired, Answer, Boxed, Finding, Holder, Lock, LockStatus, Lost, OnWaitEvent, Pages, Released,
    Renewed, Store, StoreError, Unsupported, WaitEvent,
};
use tokio::sync::watch;

use crate::context::until;

const REPEATED: &str = "repeated release";

pub(crate) struct Spy {
    pub(crate) inner: Arc<dyn Store>,
    requests: Mutex<Vec<&'static str>>,
    callers: Mutex<Callers>,
    /// A log of the polls that waiters have sent to the store. Each entry is the key that was
    /// polled.
    asks: Mutex<Vec<String>>,
    fault: watch::Sender<Option<Fault>>,
}

/// The callers, indexed by key and token.
type Callers = BTreeMap<(String, String), Caller>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Waits {
        is_asking: bool,
    },
    /// The store reported that the release must be sent again.
    Unsettled,
    Released,
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    HoldRequests,
    /// Holds back only the requests to this method.
    HoldRequestsTo(&'static str),
    HoldAnswers,
    /// Holds back only the replies to this method.
    HoldAnswersTo(&'static str),
    DropRequests,
    DropNextAnswer,
}

impl Spy {
    pub(crate) fn around(inner: Arc<dyn Store>) -> Arc<Spy> {
        Arc::new(Spy {
            inner,
            requests: Mutex::default(),
            callers: Mutex::default(),
            asks: Mutex::default(),
            fault: watch::Sender::default(),
        })
    }

    /// Returns the methods called so far, such as `acquire`. A release is listed only once, even if
    /// the store asked for it to be repeated.
    pub(crate) fn requests(&self) -> Vec<&'static str> {
        self.requests
            .lock()
            .unwrap()
            .iter()
            .copied()
            .filter(|method| *method != REPEATED)
            .collect()
    }

    /// Counts all requests so far, including repeated releases.
    pub(crate) fn request_count(&self) -> usize {
        self.requests.lock().unwrap().len()
    }

    /// Returns how often waiters have polled the store, either for one key or for all keys.
    pub(crate) fn asks(&self, key: Option<&str>) -> usize {
        self.asks
            .lock()
            .unwrap()
            .iter()
            .filter(|asked| key.is_none_or(|key| key == *asked))
            .count()
    }

    pub(crate) fn callers(&self) -> Callers {
        self.callers.lock().unwrap().clone()
    }

    /// Waits until a caller is in the queue for `key` and has no request in flight. While a request
    /// is in flight, the store could still grant the caller a full lease.
    pub(crate) async fn until_queued(&self, key: &str) {
        let is_queued = |(id, caller): (&(String, String), &Caller)| {
            id.0 == key && *caller == Caller::Waits { is_asking: false }
        };
        until("a refused waiter", async || {
            self.callers().iter().any(is_queued)
        })
        .await;
    }

    /// Waits until the key is explicitly released. An expiry doesn't count.
    pub(crate) async fn until_released(&self, key: &str) {
        let is_released = |(id, caller): (&(String, String), &Caller)| {
            id.0 == key && matches!(caller, Caller::Released | Caller::Unsettled)
        };
        until("a release", async || self.callers().iter().any(is_released)).await;
    }

    pub(crate) fn inject(&self, fault: Fault) {
        self.fault.send_replace(Some(fault));
    }

    /// Clears the fault, and lets any held requests and replies through.
    pub(crate) fn heal(&self) {
        self.fault.send_replace(None);
    }

    fn note(&self, locks: &[Lock<'_>], caller: Caller) {
        self.callers
            .lock()
            .unwrap()
            .extend(locks.iter().map(|lock| (id(lock), caller)));
    }

    async fn send<T>(&self, method: &'static str, request: Boxed<'_, T>) -> Result<T, StoreError> {
        self.requests.lock().unwrap().push(method);
        self.wait_out(Fault::HoldRequestsTo(method)).await;
        if self.wait_out(Fault::HoldRequests).await == Some(Fault::DropRequests) {
            return Err(dropped());
        }
        let answer = request.await;
        self.wait_out(Fault::HoldAnswersTo(method)).await;
        if self.wait_out(Fault::HoldAnswers).await == Some(Fault::DropNextAnswer) {
            self.heal();
            return Err(dropped());
        }
        Ok(answer)
    }

    /// Waits until `fault` is no longer active, and returns the fault that replaced it, if any.
    async fn wait_out(&self, fault: Fault) -> Option<Fault> {
        *self
            .fault
            .subscribe()
            .wait_for(|current| *current != Some(fault))
            .await
            .unwrap()
    }

    async fn send_batch<T: Send>(
        &self,
        method: &'static str,
        request: Batch<T>,
        locks: &[Lock<'_>],
        answer: Answer<'_, T>,
    ) {
        let answers = Mutex::new(Vec::new());
        let collect = |index, outcome| answers.lock().unwrap().push((index, outcome));
        if self
            .send(method, request(&self.inner, locks, &collect))
            .await
            .is_err()
        {
            return (0..locks.len()).for_each(|index| answer(index, Err(dropped())));
        }
        for (index, outcome) in answers.into_inner().unwrap() {
            answer(index, outcome);
        }
    }
}

type Batch<T> = for<'a> fn(&'a Arc<dyn Store>, &'a [Lock<'a>], Answer<'a, T>) -> Boxed<'a, ()>;

fn id(lock: &Lock<'_>) -> (String, String) {
    (lock.key.to_owned(), lock.token.to_owned())
}

fn dropped() -> StoreError {
    StoreError::unanswered("dropped by the test")
}

impl fmt::Debug for Spy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Store for Spy {
    harness::forward_store!(inner: check, connect, disconnect, capabilities, usable_capabilities, ping, migrate);
    harness::forward_store!(inner: status, list, list_results, diagnose, run_in_background);

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        self.note(locks, Caller::Other);
        Box::pin(async move { self.send("acquire", self.inner.acquire(locks)).await? })
    }

    fn wait<'a>(
        &'a self,
        lock: Lock<'a>,
        report: OnWaitEvent<'a>,
    ) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        drop(self.inner.wait(lock, report)?);
        Some(Box::pin(async move {
            let report = |event: WaitEvent<'_>| {
                self.note(
                    &[lock],
                    Caller::Waits {
                        is_asking: !matches!(event, WaitEvent::Refused(_)),
                    },
                );
                self.asks
                    .lock()
                    .unwrap()
                    .extend(matches!(event, WaitEvent::Asking).then(|| lock.key.to_owned()));
                report(event);
            };
            let answer = self
                .send("wait", self.inner.wait(lock, &report).unwrap())
                .await;
            self.note(&[lock], Caller::Other);
            answer?
        }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        Box::pin(self.send_batch(
            if locks.len() > 1 {
                "renew several"
            } else {
                "renew"
            },
            Store::renew,
            locks,
            answer,
        ))
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(async move {
            let repeats =
                |lock| self.callers.lock().unwrap().get(&id(lock)) == Some(&Caller::Unsettled);
            let method = if locks.iter().all(repeats) {
                REPEATED
            } else {
                "release"
            };
            let answer = |index: usize, outcome: Result<Released, StoreError>| {
                let is_unsettled = matches!(outcome, Ok(Released { settled: false, .. }));
                self.note(
                    &locks[index..=index],
                    if is_unsettled {
                        Caller::Unsettled
                    } else {
                        Caller::Released
                    },
                );
                answer(index, outcome);
            };
            self.send_batch(method, Store::release, locks, &answer)
                .await;
        })
    }

    fn fencing_token<'a>(
        &'a self,
        lock: Lock<'a>,
    ) -> Boxed<'a, Result<Option<FencingToken>, StoreError>> {
        Box::pin(async move {
            self.send("fencing_token", self.inner.fencing_token(lock))
                .await?
        })
    }

    fn transfer<'a>(
        &'a self,
        from: &'a str,
        lock: Lock<'a>,
    ) -> Boxed<'a, Result<bool, StoreError>> {
        self.note(&[lock], Caller::Other);
        let request = self.inner.transfer(from, lock);
        Box::pin(async move { self.send("transfer", request).await? })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        Box::pin(async move { self.send("result", self.inner.result(lock)).await? })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        let request = self.inner.replace_result(lock, old, new, keep);
        Box::pin(async move { self.send("replace_result", request).await? })
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> {
        Box::pin(async move { self.send("forget", self.inner.forget(lock)).await? })
    }

    fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Vec<Holder>, StoreError>> {
        Box::pin(async move { self.send("revoke", self.inner.revoke_token(lock)).await? })
    }
}
