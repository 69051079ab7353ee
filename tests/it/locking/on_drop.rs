//! Tests what happens to a locked function when its caller drops the future.

use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use distlock::test_util::TestStore;
use distlock::{LockError, LockManager, OnDrop, distributed_lock};
use futures_util::FutureExt;
use harness::eventually::{eventually, soon};
use tokio::sync::oneshot;
use tracing::{Instrument, Level, Span, error_span};

use crate::calls::Body;
use crate::events::{capture_logs, events_for, expect_event, logs_containing};
use crate::fixture::{Fixture, LONG};

#[distributed_lock(key = key)]
async fn under<T>(key: &str, work: impl Future<Output = T>) -> Result<T, LockError> {
    Ok(work.await)
}

#[tokio::test]
async fn a_call_finishing_in_the_background_cannot_reacquire_an_outer_lock_that_was_lost() {
    let (store, body, (sender, receiver)) = (TestStore::new(), Body::default(), oneshot::channel());
    let locks = LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap();
    let charge = body.clone().future(Ok::<_, ()>(()));
    let inner = locks.lock("k").on_drop(OnDrop::Finish).run(async move {
        store.lose("account");
        charge.await.unwrap();
        Ok::<_, LockError>(sender.send(under("account", async {}).await))
    });
    assert!(
        soon("the outer call", locks.scope(under("account", inner)))
            .await
            .unwrap_err()
            .is_lost()
    );
    body.finish();
    assert!(receiver.await.unwrap().unwrap_err().is_lost());
}

#[tokio::test]
async fn a_call_finishing_in_the_background_keeps_its_span_manager_and_outer_locks() {
    use tracing_subscriber::filter::filter_fn;
    use tracing_subscriber::layer::SubscriberExt;
    crate::calls::keep_callsites_enabled();
    // Filter out distlock's own spans, so that nothing else links the function to its caller's
    // span.
    let subscriber =
        tracing_subscriber::registry().with(filter_fn(|metadata| metadata.target() != "distlock"));
    let logging = tracing::subscriber::set_default(subscriber);
    let (locks, body, (sender, receiver)) = (
        LockManager::in_memory(),
        Body::default(),
        oneshot::channel(),
    );
    let work = body
        .clone()
        .future(Ok::<_, LockError>(()))
        .then(async |ended| {
            let span = under("outer", async {
                Span::current().metadata().map(tracing::Metadata::name)
            })
            .await;
            sender.send(span).unwrap();
            ended
        });
    let call = under("outer", locks.lock("k").on_drop(OnDrop::Finish).run(work));
    body.drop_midway(locks.scope(call).instrument(error_span!("request")))
        .await;
    drop(logging);
    body.finish();
    assert_eq!(
        soon("the function", receiver).await.unwrap().unwrap(),
        Some("request")
    );
}

#[tokio::test]
async fn a_call_finishing_in_the_background_is_cancelled_if_its_lock_is_lost() {
    #[distributed_lock(key = "upper", global)]
    #[distributed_lock(key = "lower", global, on_drop = finish)]
    async fn stacked(body: Body) -> Result<(), LockError> {
        body.future(Ok(())).await
    }
    for lost in ["upper", "lower"] {
        let (store, body) = (TestStore::new(), Body::default());
        let locks = LockManager::builder()
            .store(store.clone())
            .build()
            .await
            .unwrap();
        body.drop_midway(locks.scope(stacked(body.clone()))).await;
        assert!(body.is_running());
        store.lose(lost);
        eventually("the function to stop", async || !body.is_running()).await;
    }
}

#[tokio::test]
async fn a_panic_reaches_the_caller_and_frees_the_lock() {
    let store = Fixture::memory().await;
    let work =
        tokio::task::yield_now().map(|()| -> Result<(), LockError> { panic!("in the function") });
    let call = tokio::spawn(store.locks.lock("k").on_drop(OnDrop::Finish).run(work));
    assert!(call.await.unwrap_err().is_panic());
    store.until_free("k").await;
}

#[test]
fn a_dropped_call_finishes_even_without_a_runtime() {
    let ((resume, resumed), (end, ended)) = (oneshot::channel(), oneshot::channel());
    let work = async move { Ok::<_, LockError>(end.send(resumed.await)) };
    assert!(
        LockManager::in_memory()
            .lock("k")
            .on_drop(OnDrop::Finish)
            .run(work)
            .now_or_never()
            .is_none()
    );
    resume.send(7).unwrap();
    assert_eq!(ended.blocking_recv(), Ok(Ok(7)));
}

#[tokio::test]
async fn dropping_a_call_logs_the_dropped_event_only_if_it_cancels_an_idempotent_function() {
    capture_logs();
    let locks = LockManager::in_memory();
    for (key, on_drop, receipt) in [
        ("dropped:cancel", OnDrop::Cancel, 2),
        ("dropped:finish", OnDrop::Finish, 1),
    ] {
        let body = Body::default();
        let pay = |receipt: u32| {
            locks
                .lock(key)
                .wait(LONG)
                .idempotent(LONG)
                .name("work")
                .on_drop(on_drop)
                .run(body.clone().future(Ok::<_, LockError>(receipt)))
        };
        body.drop_midway(pay(1)).await;
        body.finish();
        assert_eq!(pay(2).await.unwrap(), receipt);
    }
    let body = Body::default();
    body.drop_midway(
        locks
            .lock("dropped:plain")
            .run(body.clone().future(Ok::<_, LockError>(()))),
    )
    .await;
    assert!(
        expect_event("dropped:cancel", "dropped", Level::WARN)
            .await
            .fields["message"]
            .contains("`on_drop = finish`")
    );
    assert!(
        events_for("dropped:finish", "dropped").is_empty()
            && events_for("dropped:plain", "dropped").is_empty()
    );
}

struct Shop(Body);

#[async_trait]
trait Pay {
    async fn in_trait(self: Arc<Self>, id: u32) -> Result<u32, LockError>;
}

#[async_trait]
impl Pay for Shop {
    #[distributed_lock(key = "order:<id>", on_drop = finish, lease = lease)]
    async fn in_trait(self: Arc<Self>, id: u32) -> Result<u32, LockError> {
        lease.ensure_held()?;
        self.0.clone().future(Ok(id)).await
    }
}

impl Shop {
    #[distributed_lock(key = "order:<id>", on_drop = finish, or_else = |_| Ok(id))]
    async fn with_or_else(self: Arc<Self>, id: u32) -> Result<u32, LockError> {
        self.0.clone().future(Ok(id)).await
    }

    #[distributed_lock(key = "order:<id>", on_drop = finish)]
    fn returning(&self, id: u32) -> impl Future<Output = Result<u32, LockError>> + use<> {
        self.0.clone().future(Ok(id))
    }
}

#[tokio::test]
async fn every_kind_of_method_finishes_in_the_background_after_its_future_is_dropped() {
    type Call = Pin<Box<dyn Future<Output = Result<u32, LockError>> + Send>>;
    let shapes: [fn(Arc<Shop>) -> Call; 3] = [
        |shop| shop.in_trait(1),
        |shop| shop.with_or_else(1).boxed(),
        |shop| shop.returning(1).boxed(),
    ];
    for shape in shapes {
        let (store, body) = (Fixture::memory().await, Body::default());
        body.drop_midway(store.locks.scope(shape(Arc::new(Shop(body.clone())))))
            .await;
        assert!(body.is_running() && store.is_locked("order:1").await);
        body.finish();
        store.until_free("order:1").await;
    }
}

/// This can happen in practice, because a web framework may stop its worker runtimes before the
/// application calls `LockManager::shutdown`.
#[rstest::rstest]
fn a_runtime_shutdown_is_logged_if_it_interrupts_a_function(
    #[values(true, false)] is_detached: bool,
    #[values(true, false)] has_finished: bool,
) {
    #[distributed_lock(key = "k", global, on_drop = finish)]
    async fn charge<const CASE: usize>(body: Body) -> Result<(), LockError> {
        body.future(Ok(())).await
    }
    capture_logs();
    let (locks, body) = (LockManager::in_memory(), Body::default());
    // The log includes the function's generic argument, which lets us tell the cases apart.
    let (case, call) = match (is_detached, has_finished) {
        (true, true) => (0, charge::<0>(body.clone()).boxed()),
        (true, false) => (1, charge::<1>(body.clone()).boxed()),
        (false, true) => (2, charge::<2>(body.clone()).boxed()),
        (false, false) => (3, charge::<3>(body.clone()).boxed()),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let caller = tokio::spawn(locks.scope(call));
        body.until_running().await;
        if is_detached {
            caller.abort();
            caller.await.unwrap_err();
        }
        if has_finished {
            body.finish();
            locks.shutdown(LONG).await;
        }
    });
    drop(runtime);
    let logged = logs_containing(Level::ERROR, &format!("::charge<{case}>"));
    assert_eq!(logged.len(), usize::from(!has_finished), "{logged:?}");
    assert!(
        logged
            .iter()
            .all(|it| it.contains("`LockManager::shutdown`"))
    );
}
