//! Tests stores that wrap another store, and leave out some of its methods.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distlock::store::{
    Acquired, Answer, Boxed, Capabilities, Finding, HolderKind, Lock, Lost, Refusal, Released,
    Renewed, Store, StoreError, Unsupported,
};
use distlock::test_util::TestStore;
use distlock::{LockError, LockManager, MemoryStore};
use futures_util::FutureExt;
use harness::eventually::soon;

use crate::fixture::base_builder;

const HOUR: Duration = Duration::from_secs(3600);

/// Defines a wrapper that forwards the required methods and the listed ones.
macro_rules! wrapper {
    ($name:ident $(, $method:ident)*) => {
        #[derive(Debug)]
        struct $name<S>(S);

        impl<S: Store> Store for $name<S> {
            harness::forward_store!(0: capabilities, acquire, renew, release $(, $method)*);
        }
    };
}

wrapper!(Bare);
wrapper!(WithoutCheck, connect);
wrapper!(LocksOnly, connect, check);
wrapper!(WithoutReplace, connect, check, result);
wrapper!(WithResults, connect, check, result, replace_result);

async fn manager(store: impl Store) -> LockManager {
    base_builder().store(store).build().await.unwrap()
}

async fn must_not_run() -> Result<(), LockError> {
    tokio::task::yield_now().await;
    panic!("the function ran")
}

fn assert_names(error: &LockError, method: &str) {
    let text = error.to_string();
    assert!(text.contains(&format!("`Store::{method}`")), "{text}");
    assert!(!error.is_transient(), "{text}");
}

#[tokio::test]
async fn a_wrapper_without_connect_runs_nothing() {
    let builder = base_builder().store(Bare(MemoryStore::new()));
    assert_names(&builder.build().await.unwrap_err(), "connect");

    wrapper!(WithoutConnect, check);
    let builder = base_builder().store(WithoutConnect(MemoryStore::new()));
    let locks = builder.build_lazy().unwrap();
    let error = locks.lock("k").run(must_not_run()).await.unwrap_err();
    assert_names(&error, "connect");
}

#[tokio::test]
async fn a_wrapper_without_check_runs_nothing() {
    let locks = manager(WithoutCheck(MemoryStore::new())).await;
    let error = locks.lock("k").run(must_not_run()).await.unwrap_err();
    assert_names(&error, "check");
}

/// The memory store could write the mark together with the lock, and then the call would run.
#[tokio::test]
async fn a_wrapper_without_replace_result_starts_no_attempt() {
    let forgetful = || WithoutReplace(MemoryStore::new());
    let erased: Arc<dyn Store> = Arc::new(forgetful());

    for locks in [
        manager(forgetful()).await,
        manager(erased).await,
        manager(WithResults(forgetful())).await,
        manager(WithoutReplace(WithResults(MemoryStore::new()))).await,
    ] {
        let request = locks.lock("k").idempotent(HOUR).name("work").at_most_once();
        let error = request.run(must_not_run()).await.unwrap_err();
        assert_names(&error, "replace_result");
    }
}

#[tokio::test]
async fn a_wrapper_without_result_names_the_method() {
    let store = LocksOnly(MemoryStore::new());
    let error = store.result(Lock::new("k", "", HOUR)).await.unwrap_err();
    assert!(error.to_string().contains("`Store::result`"), "{error}");
}

#[test]
fn an_arc_is_not_a_wrapper() {
    let has_shortcuts = |store: &dyn Store| {
        format!("{:?}", store.usable_capabilities("k")).contains("carries_marks: true")
    };

    let erased: Arc<dyn Store> = Arc::new(MemoryStore::new());
    assert!(has_shortcuts(&Arc::new(erased.clone())));
    assert!(!has_shortcuts(&Arc::new(Bare(erased))));
}

/// When a [`Tenant`] knows its inner store.
#[derive(Clone, Copy, Debug)]
enum Knows {
    Always,
    /// Like a router, for which the empty key has no tenant.
    ForRealKeys,
    AfterConnecting,
}

/// A wrapper that adds a tenant's name to each key.
#[derive(Debug)]
struct Tenant {
    inner: Arc<MemoryStore>,
    knows: Knows,
    is_connected: AtomicBool,
}

impl Tenant {
    async fn manager(inner: &Arc<MemoryStore>, knows: Knows) -> LockManager {
        let tenant = Tenant {
            inner: inner.clone(),
            knows,
            is_connected: false.into(),
        };
        manager(tenant).await
    }

    /// The test has few requests, so leaking their keys is fine.
    fn key(key: &str) -> &'static str {
        format!("acme/{key}").leak()
    }

    fn lock(mut lock: Lock<'_>) -> Lock<'_> {
        lock.key = Tenant::key(lock.key);
        lock
    }

    fn locks<'a>(locks: &[Lock<'a>]) -> Vec<Lock<'a>> {
        locks.iter().copied().map(Tenant::lock).collect()
    }
}

impl Store for Tenant {
    harness::forward_store!(inner: check);

    fn capabilities(&self, key: &str) -> Capabilities<'_> {
        let is_known = match self.knows {
            Knows::Always => true,
            Knows::ForRealKeys => !key.is_empty(),
            Knows::AfterConnecting => self.is_connected.load(Ordering::SeqCst),
        };
        if is_known {
            self.inner.capabilities(Tenant::key(key))
        } else {
            Capabilities::standalone(self)
        }
    }

    fn connect(&self) -> Boxed<'_, Result<(), StoreError>> {
        self.is_connected.store(true, Ordering::SeqCst);
        self.inner.connect()
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move { self.inner.acquire(&Tenant::locks(locks)).await })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        Box::pin(async move { self.inner.renew(&Tenant::locks(locks), answer).await })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(async move { self.inner.release(&Tenant::locks(locks), answer).await })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        self.inner.result(Tenant::lock(lock))
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        let lock = Tenant::lock(lock);
        self.inner.replace_result(lock, old, new, keep)
    }
}

/// A mark that traveled with the lock would be looked up without the tenant's name.
#[tokio::test]
async fn a_key_stays_in_doubt_however_late_a_wrapper_knows_its_inner_store() {
    let once = |locks: &LockManager| {
        locks
            .lock("k")
            .wait(HOUR)
            .idempotent(HOUR)
            .name("work")
            .at_most_once()
    };

    for knows in [Knows::ForRealKeys, Knows::AfterConnecting] {
        let inner = Arc::new(MemoryStore::new());
        let first = Tenant::manager(&inner, Knows::Always).await;
        let timeout = async { Err::<(), _>(LockError::NotInstalled) };
        let failed = once(&first).run(timeout).await;
        assert!(matches!(failed, Err(LockError::NotInstalled)), "{failed:?}");

        let second = Tenant::manager(&inner, knows).await;
        let retry = once(&second).run(must_not_run()).await;
        let is_in_doubt = matches!(retry, Err(LockError::InDoubt { .. }));
        assert!(is_in_doubt, "{knows:?}: {retry:?}");
    }
}

/// A custom store that records which of its methods are called, and whose locks are all reserved.
#[derive(Debug, Default)]
struct Custom {
    memory: MemoryStore,
    calls: Mutex<Vec<&'static str>>,
}

impl Custom {
    fn note<T: Send + 'static>(&self, method: &'static str, reply: T) -> Boxed<'_, T> {
        self.calls.lock().unwrap().push(method);
        Box::pin(async { reply })
    }
}

impl Store for Custom {
    harness::forward_store!(memory: renew, release, check);

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self).with_longest_result(100)
    }

    fn acquire<'a>(&'a self, _: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        let refusal = Refusal {
            kind: HolderKind::Waiter,
            ..Refusal::by("anna", HOUR)
        };
        self.note("acquire", Ok(Acquired::Refused(refusal)))
    }

    fn disconnect(&self) -> Boxed<'_, ()> {
        self.note("disconnect", ())
    }

    fn migrate(&self) -> Boxed<'_, Result<(), StoreError>> {
        self.note("migrate", Ok(()))
    }

    fn run_in_background(&self, _: Lost) -> Boxed<'_, ()> {
        self.calls.lock().unwrap().push("run_in_background");
        Box::pin(std::future::pending())
    }

    fn diagnose(&self, _: Duration) -> Boxed<'_, Vec<Finding>> {
        self.note("diagnose", Vec::new())
    }

    fn ping<'a>(&'a self, _: Lock<'a>) -> Boxed<'a, Result<(), StoreError>> {
        self.note("ping", Ok(()))
    }
}

#[tokio::test]
async fn upkeep_reaches_the_inner_store_without_being_forwarded() {
    let inner = Arc::new(Custom::default());
    let store = Bare(Bare(inner.clone()));

    store.migrate().await.unwrap();
    let _ = store.run_in_background(Arc::new(|_| ())).now_or_never();
    store.diagnose(HOUR).await;
    store.ping(Lock::new("k", "", HOUR)).await.unwrap();
    store.disconnect().await;

    assert_eq!(
        *inner.calls.lock().unwrap(),
        [
            "migrate",
            "run_in_background",
            "diagnose",
            "ping",
            "disconnect"
        ]
    );
}

#[test]
fn a_wrapper_inherits_the_limit_on_results_and_cannot_raise_it() {
    let store = Bare(Custom::default());
    let raised = store.capabilities("k").with_longest_result(200);
    assert_eq!(raised.longest_result(), 100);
}

#[tokio::test]
async fn a_lost_lock_is_reported_through_a_wrapper() {
    let inner = TestStore::new();
    let locks = manager(LocksOnly(inner.clone())).await;
    let guard = locks.lock("k").ttl(HOUR).acquire().await.unwrap();

    assert!(inner.lose("k"));
    soon("the loss", guard.lease().lost()).await;
}

#[tokio::test]
async fn the_kind_of_a_refusal_determines_the_message() {
    let locks = manager(Custom::default()).await;
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(error.to_string().contains("reserved for anna"), "{error}");
}

#[tokio::test]
async fn the_name_of_a_holder_does_not_determine_the_message() {
    let builder = base_builder().owner("anna, which waits for it");
    let holder = builder.store(MemoryStore::new()).build().await.unwrap();
    let _guard = holder.lock("k").ttl(HOUR).acquire().await.unwrap();

    let locks = manager(holder.store()).await;
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(error.to_string().contains("held by anna"), "{error}");
}
