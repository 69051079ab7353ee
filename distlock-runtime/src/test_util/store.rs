//! `TestStore`: a `MemoryStore` with fault injection.

use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::watch;

#[cfg(feature = "idempotent")]
use super::crash_points::Round;
#[cfg(feature = "idempotent")]
use super::victim::Victim;
use crate::FencingToken;
use crate::base::sync::Mutex;
use crate::builtin::memory::MemoryStore;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Finding, Holder, Lock, LockStatus, Lost, OnWaitEvent,
    Pages, Refusal, Released, Renewed, Reply, Store, StoreError, Unsupported, WaitEvent,
};

/// How long a waiting caller sleeps after an attempt fails or is rejected.
const PAUSE: Duration = Duration::from_millis(50);

/// The phrase that describes an acquisition in messages about a crash point.
const ACQUISITION: &str = "the acquisition of";

/// An in-memory store that can be made to fail on demand.
///
/// Clones of a `TestStore` share all of their state.
///
/// Faults are applied to individual requests. Each attempt to acquire a lock is one request, and so
/// is each release and each batch of renewals. No fault affects a listing, and only
/// [`fail`](Self::fail) affects `status` and `revoke`.
#[derive(Clone, Debug, Default)]
pub struct TestStore {
    pub(super) memory: Arc<MemoryStore>,
    faults: Arc<Mutex<Faults>>,
    /// Notifies its subscribers whenever a result is saved.
    pub(super) saves: watch::Sender<()>,
    /// The simulated process that sends the requests. This is `Some` only in the clone of the store
    /// that `TestStore::crash` gives to that process.
    #[cfg(feature = "idempotent")]
    pub(super) victim: Option<Arc<Victim>>,
    /// Decides where `crash` kills its process. This is `Some` only if `crash_at_each_await`
    /// created the store.
    #[cfg(feature = "idempotent")]
    pub(super) round: Option<Arc<Round>>,
}

type LostFn = dyn Fn(&str) + Send + Sync;

/// The faults to inject. Each counter is the number of upcoming requests that the fault applies to.
#[derive(Debug, Default)]
struct Faults {
    refused: u32,
    failing: u32,
    replies_dropped: u32,
    delay: Duration,
    /// The callbacks that report a lost lock to each lock manager. A callback lives as long as its
    /// lock manager.
    managers: Vec<Weak<LostFn>>,
}

impl Faults {
    /// Consumes one of the failures that `fail` set up, if any are left.
    fn fail(&mut self) -> Result<(), StoreError> {
        if take(&mut self.failing) {
            return Err(StoreError::transient("the test store was told to fail"));
        }
        Ok(())
    }
}

impl TestStore {
    /// Creates an empty store with no faults.
    #[must_use]
    pub fn new() -> TestStore {
        TestStore::default()
    }

    /// Rejects the given number of upcoming attempts to acquire a lock.
    ///
    /// Each attempt fails as if `somebody-else` held the lock for one more second. A call with
    /// `wait` or `retry` tries again, and so does a call that follows a dropped or lost call on the
    /// same key. Pass `u32::MAX` to keep the lock busy.
    pub fn refuse(&self, attempts: u32) {
        self.faults.lock().refused = attempts;
    }

    /// Makes the given number of upcoming requests fail, as if the server were unreachable.
    ///
    /// The failed requests have no effect on the store.
    pub fn fail(&self, requests: u32) {
        self.faults.lock().failing = requests;
    }

    /// Executes the given number of upcoming requests, but doesn't reply to them.
    ///
    /// The caller waits until its command timeout expires.
    pub fn drop_replies(&self, requests: u32) {
        self.faults.lock().replies_dropped = requests;
    }

    /// Delays every request from now on.
    ///
    /// If the delay is at least as long as the command timeout, the store executes the request but
    /// doesn't reply.
    pub fn delay(&self, delay: Duration) {
        self.faults.lock().delay = delay;
    }

    /// Makes every holder of the lock on `key` lose the lock.
    ///
    /// The holders' functions are stopped at their next `.await`. Returns `true` if the lock was
    /// held.
    pub fn lose(&self, key: &str) -> bool {
        let tokens = self.memory.holders(key);
        let locks: Vec<_> = tokens
            .iter()
            .map(|token| Lock::new(key, token, Duration::ZERO))
            .collect();
        // The memory store replies immediately, so one poll completes the release.
        let _ = self.memory.release(&locks, &|_, _| ()).now_or_never();

        // Collect the callbacks first, so that we don't hold the mutex while they run.
        let managers: Vec<Lost> = self
            .faults
            .lock()
            .managers
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        for lost in managers {
            for token in &tokens {
                lost(token);
            }
        }

        !tokens.is_empty()
    }

    /// Returns whether `store` is a clone of this one.
    #[cfg(feature = "idempotent")]
    pub(super) fn is(&self, store: &dyn Store) -> bool {
        let memory = |store: &dyn Store| {
            store
                .capabilities("")
                .memory_warning
                .map(std::ptr::from_ref)
        };
        let is_unwrapped = store.usable_capabilities("").carries_marks;
        is_unwrapped && memory(store) == memory(self)
    }

    /// Executes `request`. In `crash_at_each_await`, this adds a crash point before and after the
    /// request. `action` and `key` are used to describe those points.
    #[cfg_attr(not(feature = "idempotent"), allow(unused_variables))]
    async fn carry_out<F: Future>(&self, action: &str, key: &str, request: F) -> F::Output {
        #[cfg(feature = "idempotent")]
        if let Some(victim) = &self.victim
            && victim.note_request()
            && let Some(round) = &self.round
        {
            return round.around(format!("{action} `{key}`"), request).await;
        }
        request.await
    }

    /// Crashes the simulated process before a save, unless `crash_at_each_await` is choosing the
    /// crash point.
    fn crash_before_save(&self) {
        #[cfg(feature = "idempotent")]
        if let Some(victim) = &self.victim
            && victim.note_idempotent_request()
            && self.round.is_none()
        {
            victim.crash();
        }
    }

    /// Tells the simulated process about an acquisition.
    #[cfg_attr(
        not(feature = "idempotent"),
        allow(unused_variables, clippy::unused_self)
    )]
    fn note_acquisition(&self, locks: &[Lock<'_>]) {
        #[cfg(feature = "idempotent")]
        if let Some(victim) = &self.victim
            && locks.iter().any(|lock| lock.idempotent)
        {
            victim.note_idempotent_request();
        }
    }

    /// Applies the pending faults to a request. Returns `false` if the reply should be dropped.
    async fn begin(&self, timeout: Duration) -> Result<bool, StoreError> {
        #[cfg(feature = "idempotent")]
        if self.victim.as_ref().is_some_and(|it| it.has_crashed()) {
            // A thread that hangs in a blocking call would keep the test from ending.
            if crate::base::task::parked() > 0 {
                return Err(StoreError::permanent("the simulated process has crashed"));
            }
            return pending().await;
        }

        let delay = {
            let mut faults = self.faults.lock();
            faults.fail()?;
            if take(&mut faults.replies_dropped) || faults.delay >= timeout {
                return Ok(false);
            }
            faults.delay
        };

        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(true)
    }

    /// Consumes one of the rejections that `refuse` set up. Returns `false` if none are left.
    fn refuses(&self) -> bool {
        take(&mut self.faults.lock().refused)
    }

    /// Forwards a request for one lock to the memory store, applying any pending faults.
    fn request<'a, T: Send + 'a>(
        &'a self,
        lock: Lock<'a>,
        send: impl FnOnce(&'a MemoryStore, Lock<'a>) -> Reply<'a, T> + Send + 'a,
    ) -> Reply<'a, T> {
        Box::pin(async move {
            let is_answered = self.begin(lock.timeout).await?;

            let request = async { send(&self.memory, lock).await };
            let answer = self.carry_out("a request for", lock.key, request).await;

            if is_answered {
                answer
            } else {
                Err(unanswered(lock.timeout).await)
            }
        })
    }

    /// Forwards an operator's request, which only `fail` affects.
    fn unless_failing<'a, T: Send + 'a>(
        &self,
        send: impl FnOnce() -> Reply<'a, T>,
    ) -> Reply<'a, T> {
        let allowed = self.faults.lock().fail();
        match allowed {
            Ok(()) => send(),
            Err(error) => Box::pin(async { Err(error) }),
        }
    }

    /// Forwards a batch of renewals or releases to the memory store, applying any pending faults.
    async fn batch<'a, T>(
        &'a self,
        locks: &'a [Lock<'a>],
        answer: Answer<'a, T>,
        request: impl FnOnce(Answer<'a, T>) -> Boxed<'a, ()>,
    ) {
        let timeout = timeout(locks);
        let saves = locks
            .iter()
            .any(|lock| lock.save.is_some() && !lock.replaces_result);

        // `begin` hangs once the process has crashed, so crashing here ensures that the result is
        // never saved.
        if saves {
            self.crash_before_save();
        }

        let action = if saves {
            "saving the result of"
        } else {
            "the release of"
        };
        let error = match self.begin(timeout).await {
            Ok(true) => {
                let request = async { request(answer).await };
                self.carry_out(action, first_key(locks), request).await;
                self.saves.send_if_modified(|()| saves);
                return;
            }
            Ok(false) => {
                request(&|_, _| ()).await;
                unanswered(timeout).await
            }
            Err(error) => error,
        };

        for index in 0..locks.len() {
            answer(index, Err(error.clone()));
        }
    }
}

/// Decrements `count`. Returns `false` if it was already zero.
fn take(count: &mut u32) -> bool {
    let any = *count > 0;
    *count = count.saturating_sub(1);
    any
}

fn timeout(locks: &[Lock<'_>]) -> Duration {
    locks.first().map_or(Duration::ZERO, |lock| lock.timeout)
}

fn first_key<'a>(locks: &[Lock<'a>]) -> &'a str {
    locks.first().map_or("", |lock| lock.key)
}

fn somebody_else() -> Refusal {
    Refusal::by("somebody-else", Duration::from_secs(1))
}

/// Waits for `timeout`, and returns the error for a lost reply.
async fn unanswered(timeout: Duration) -> StoreError {
    tokio::time::sleep(timeout).await;
    StoreError::unanswered("the test store was told to drop the reply")
}

impl Store for TestStore {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        self.memory.check(lock)
    }

    fn capabilities(&self, key: &str) -> Capabilities<'_> {
        Capabilities {
            carries_marks: true,
            memory_warning: self.memory.capabilities(key).memory_warning,
            ..Capabilities::standalone(self)
        }
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        Box::pin(async move {
            self.note_acquisition(locks);
            let is_answered = self.begin(timeout(locks)).await?;
            if self.refuses() {
                return Ok(Acquired::Refused(somebody_else()));
            }

            let request = async { self.memory.acquire(locks).await };
            let acquired = self.carry_out(ACQUISITION, first_key(locks), request).await;

            if is_answered {
                acquired
            } else {
                Err(unanswered(timeout(locks)).await)
            }
        })
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        Some(Box::pin(async move {
            self.note_acquisition(&[lock]);
            loop {
                report(WaitEvent::Asking);
                match self.begin(lock.timeout).await {
                    Err(error) => report(WaitEvent::Failed(&error)),
                    Ok(_) if self.refuses() => report(WaitEvent::Refused(&somebody_else())),
                    Ok(is_answered) => {
                        let request = self.memory.queue(lock, report);
                        let acquired = self.carry_out(ACQUISITION, lock.key, request).await;
                        if is_answered {
                            return Ok(acquired);
                        }
                        report(WaitEvent::Failed(&unanswered(lock.timeout).await));
                    }
                }

                tokio::time::sleep(PAUSE).await;
            }
        }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        Box::pin(self.batch(locks, answer, |answer| self.memory.renew(locks, answer)))
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(self.batch(locks, answer, |answer| self.memory.release(locks, answer)))
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<FencingToken>> {
        self.request(lock, Store::fencing_token)
    }

    fn transfer<'a>(&'a self, from: &'a str, lock: Lock<'a>) -> Reply<'a, bool> {
        self.request(lock, move |memory, lock| memory.transfer(from, lock))
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<String>> {
        self.request(lock, Store::result)
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, bool> {
        self.request(lock, Store::forget)
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Reply<'a, Option<String>> {
        let replacing = self.request(lock, move |memory, lock| {
            memory.replace_result(lock, old, new, keep)
        });
        Box::pin(async {
            let found = replacing.await;
            self.saves.send_replace(());
            found
        })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, LockStatus> {
        self.unless_failing(|| self.memory.status(lock))
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        self.memory.list(prefix, timeout)
    }

    fn list_results<'a>(
        &'a self,
        prefix: &'a str,
        suffix: &'a str,
        timeout: Duration,
    ) -> Pages<'a, String> {
        self.memory.list_results(prefix, suffix, timeout)
    }

    fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Vec<Holder>> {
        self.unless_failing(|| self.memory.revoke_token(lock))
    }

    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        self.memory.diagnose(timeout)
    }

    fn run_in_background(&self, lost: Lost) -> Boxed<'_, ()> {
        let mut faults = self.faults.lock();
        faults.managers.retain(|manager| manager.strong_count() > 0);
        faults.managers.push(Arc::downgrade(&lost));

        Box::pin(async move {
            // Keep the callback alive in this future, so that the weak reference in `managers`
            // stays valid for as long as the lock manager exists.
            pending::<()>().await;
            drop(lost);
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCK: Lock<'static> = Lock {
        timeout: Duration::from_millis(20),
        waits: true,
        ..Lock::new(
            "order:42",
            "aaaaaaaa-aaaa-4aaa-8aaa-aaaaaaaaaaaa",
            Duration::from_secs(60),
        )
    };

    fn is_granted(answer: &Result<Acquired, StoreError>) -> bool {
        matches!(answer, Ok(Acquired::Granted(_)))
    }

    #[cfg(feature = "conformance")]
    #[tokio::test(start_paused = true)]
    async fn the_test_store_passes_the_conformance_tests_without_faults() {
        crate::test_util::follow_tokio_clock(std::time::SystemTime::now());
        crate::conformance::check(Arc::new(TestStore::new())).await;
    }

    #[tokio::test]
    async fn each_fault_is_injected_the_requested_number_of_times() {
        let store = TestStore::new();
        store.refuse(1);
        assert!(
            matches!(store.acquire(&[LOCK]).await, Ok(Acquired::Refused(by)) if by.holder == "somebody-else")
        );
        store.fail(1);
        assert!(
            store
                .acquire(&[LOCK])
                .await
                .is_err_and(|error| !error.is_unanswered())
        );
        assert!(!store.lose(LOCK.key), "a failed request sets no lock");
        store.drop_replies(1);
        assert!(
            store
                .acquire(&[LOCK])
                .await
                .is_err_and(|error| error.is_unanswered())
        );
        assert!(is_granted(&store.acquire(&[LOCK]).await));
        store.delay(LOCK.timeout);
        assert!(
            store
                .acquire(&[LOCK])
                .await
                .is_err_and(|error| error.is_unanswered())
        );
    }

    #[tokio::test]
    async fn a_waiting_caller_survives_all_faults() {
        let store = TestStore::new();
        store.fail(1);
        store.refuse(1);
        store.drop_replies(2);
        let report = Mutex::new(Vec::new());
        let listener = |told: WaitEvent<'_>| report.lock().push(format!("{told:?}"));
        store.wait(LOCK, &listener).unwrap().await.unwrap();
        let report = report.into_inner();
        let count = |start| report.iter().filter(|told| told.starts_with(start)).count();
        assert_eq!((count("Failed"), count("Refused")), (2, 1), "{report:?}");
    }

    #[tokio::test]
    async fn lose_frees_the_lock_and_notifies_its_lock_manager() {
        let (store, told) = (TestStore::new(), Arc::new(Mutex::new(Vec::new())));
        let tokens = told.clone();
        let attending =
            store.run_in_background(Arc::new(move |token| tokens.lock().push(token.to_owned())));
        assert!(is_granted(&store.acquire(&[LOCK]).await));
        assert!(store.lose(LOCK.key) && !store.lose(LOCK.key));
        assert_eq!(*told.lock(), [LOCK.token]);
        assert!(is_granted(
            &store
                .acquire(&[Lock {
                    token: "another",
                    ..LOCK
                }])
                .await
        ));
        drop(attending);
        assert!(store.lose(LOCK.key));
        assert_eq!(
            told.lock().len(),
            1,
            "a lock manager that is gone isn't told"
        );
    }
}
