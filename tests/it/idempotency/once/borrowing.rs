//! Tests `#[once]` functions that borrow their parameters, both with and without `finish_on_drop`
//! around the caller.

use std::sync::Mutex;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::routing::post;
use distlock::http::{FinishLayer, IdempotencyLayer};
use distlock::{Schedule, finish_on_drop};
use tokio::time::Instant;
use tower::{Layer, ServiceExt, service_fn};
use tracing::Level;

use super::*;
use crate::events::{capture_logs, logs_containing};

/// Records which steps of a request have completed, such as the charge or the booking.
#[derive(Default)]
struct Shop(Mutex<Vec<&'static str>>);

impl Shop {
    /// Runs a step, which takes one second.
    async fn step(&self, name: &'static str) {
        sleep(SECOND).await;
        self.0.lock().unwrap().push(name);
    }

    fn steps(&self) -> Vec<&'static str> {
        self.0.lock().unwrap().clone()
    }

    async fn find_charge(&self) -> Result<Option<u32>, LockError> {
        self.step("search").await;
        Ok(Some(9))
    }

    #[once(key = "mail:<id>", idempotent = "24h", skip(self))]
    async fn mail(&self, id: &str) -> Result<(), LockError> {
        self.step("mail").await;
        Ok(())
    }
}

#[async_trait]
trait Payments {
    async fn pay(&self, id: &str, calls: &mut u32) -> Result<u32, LockError>;
}

#[async_trait]
impl Payments for Shop {
    #[once(key = "order:<id>", skip(self, calls), recover = self.find_charge(), settle = "20s", idempotent = "24h")]
    async fn pay(&self, id: &str, calls: &mut u32) -> Result<u32, LockError> {
        *calls += 1;
        self.step("charge").await;
        Ok(7)
    }
}

/// Handles a request: checks the order, pays for it, books it, and then sends an email under
/// another lock.
async fn request(shop: Arc<Shop>) -> Result<(), LockError> {
    let id = String::from("1");
    shop.step("check").await;
    shop.pay(&id, &mut 0).await?;
    shop.step("book").await;
    shop.mail(&id).await
}

/// Makes a request and drops it after `time`, as if the client had disconnected.
async fn hang_up(locks: &LockManager, shop: &Arc<Shop>, time: Duration) {
    let request = locks.scope(finish_on_drop(request(shop.clone())));
    timeout(time, request).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_replay_does_not_modify_mutable_reference_arguments() {
    let (_, locks, _) = start().await;
    let (shop, mut calls) = (Shop::default(), 0);

    for _ in 0..2 {
        assert_eq!(locks.scope(shop.pay("1", &mut calls)).await.unwrap(), 7);
    }
    assert_eq!((calls, shop.steps()), (1, vec!["charge"]));
}

#[tokio::test(start_paused = true)]
async fn cancelling_a_running_call_leaves_its_key_in_doubt() {
    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();

    let request = locks.scope(request(shop.clone()));
    timeout(3 * SECOND / 2, request).await.unwrap_err();
    sleep(DAY).await;

    assert_eq!(shop.steps(), ["check"]);
    assert!(locks.doubt("order:1").await.unwrap().is_some());
}

#[rstest::rstest]
#[case::before_the_body(1, &[])]
#[case::in_the_body(3, &["check", "charge", "book", "mail"])]
#[case::after_the_body(5, &["check", "charge", "book", "mail"])]
#[tokio::test(start_paused = true)]
async fn a_dropped_request_finishes_if_its_locked_function_has_started(
    #[case] half_seconds: u32,
    #[case] steps: &[&str],
) {
    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();

    hang_up(&locks, &shop, half_seconds * SECOND / 2).await;
    sleep(60 * SECOND).await;

    assert_eq!(shop.steps(), steps);
    assert_eq!(locks.doubts("").await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_request_finishes_if_recover_has_started() {
    let (store, locks, _) = start().await;
    let shop = Arc::<Shop>::default();
    store.crash(|_| async { shop.pay("1", &mut 0).await }).await;

    hang_up(&locks, &shop, 3 * SECOND / 2).await;
    sleep(60 * SECOND).await;

    assert_eq!(shop.steps(), ["charge", "check", "search", "book", "mail"]);
    assert_eq!(locks.doubts("").await.unwrap(), []);
}

/// Neither waiting for a lock nor replaying a result counts as starting the work.
#[tokio::test(start_paused = true)]
async fn a_disconnect_cancels_a_request_that_has_not_started_running_a_locked_function() {
    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();

    let holder = locks.lock("order:1").acquire().await.unwrap();
    hang_up(&locks, &shop, 2 * SECOND).await;
    drop(holder);
    sleep(60 * SECOND).await;
    assert_eq!(shop.steps(), ["check"]);

    locks.scope(shop.pay("1", &mut 0)).await.unwrap();
    hang_up(&locks, &shop, 3 * SECOND / 2).await;
    sleep(60 * SECOND).await;
    assert_eq!(shop.steps(), ["check", "charge", "check"]);
}

#[rstest::rstest]
#[case::outside(true, &["check", "charge", "book", "mail"])]
#[case::inside(false, &["check"])]
#[tokio::test(start_paused = true)]
async fn a_timed_out_request_finishes_only_if_the_timeout_layer_is_outside_finish_layer(
    #[case] is_outside: bool,
    #[case] steps: &[&str],
) {
    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();
    let limit = from_fn(async |request: Request<Body>, next: Next| {
        let response = timeout(3 * SECOND / 2, next.run(request)).await;
        response.map_err(|_| StatusCode::GATEWAY_TIMEOUT)
    });

    let state = shop.clone();
    let handler = async move || request(state).await.unwrap();
    let router = Router::new().route("/", post(handler));
    let router = if is_outside {
        router.layer(FinishLayer::new()).layer(limit)
    } else {
        router.layer(limit).layer(FinishLayer::new())
    };
    let request = Request::post("/").body(Body::empty()).unwrap();
    let response = locks.scope(router.oneshot(request)).await.unwrap();
    sleep(60 * SECOND).await;

    assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(shop.steps(), steps);
}

#[tokio::test(start_paused = true)]
async fn nested_finish_on_drop_futures_both_finish() {
    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();

    let outer_shop = shop.clone();
    let outer = finish_on_drop(async move {
        let inner = finish_on_drop(request(outer_shop.clone()));
        timeout(2 * SECOND + SECOND / 4, inner).await.unwrap_err();
        outer_shop.step("answer").await;
    });
    let leaving = timeout(3 * SECOND / 2, locks.scope(outer));
    leaving.await.unwrap_err();
    sleep(60 * SECOND).await;

    assert_eq!(shop.steps(), ["check", "charge", "book", "answer", "mail"]);
}

#[rstest::rstest]
#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_the_whole_request(#[values(false, true)] has_left: bool) {
    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();
    let began = Instant::now();
    let caller = tokio::spawn(locks.scope(finish_on_drop(request(shop.clone()))));

    // After this sleep, the payment has finished, so the request holds no lock.
    sleep(5 * SECOND / 2).await;
    if has_left {
        caller.abort();
    }
    locks.shutdown(DAY).await;

    assert_eq!(shop.steps(), ["check", "charge", "book", "mail"]);
    assert_eq!(began.elapsed().as_secs(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_finished_or_panicked_request_does_not_delay_shutdown() {
    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();

    let mut ended = finish_on_drop(locks.scope(request(shop.clone())));
    (&mut ended).await.unwrap();
    let panicking = finish_on_drop(locks.scope(async move {
        shop.mail("2").await.unwrap();
        panic!("after the mail");
    }));
    assert!(tokio::spawn(panicking).await.unwrap_err().is_panic());

    timeout(SECOND, locks.shutdown(DAY)).await.unwrap();
    drop(ended);
}

#[tokio::test]
async fn a_call_interrupted_by_runtime_shutdown_is_logged() {
    #[once(key = "order:<id>", idempotent = "24h")]
    async fn cut_off_by_the_runtime(id: &str) -> Result<(), LockError> {
        std::future::pending().await
    }

    capture_logs();
    let program = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(async {
            let locks = LockManager::in_memory();
            let request = finish_on_drop(locks.scope(cut_off_by_the_runtime("1")));
            // The memory store responds immediately, so one poll is enough to start the body.
            assert!(futures_util::FutureExt::now_or_never(request).is_none());
        });
    };
    tokio::task::spawn_blocking(program).await.unwrap();

    let errors = logs_containing(Level::ERROR, "cut_off_by_the_runtime");
    assert!(errors.concat().contains("runtime shut down"), "{errors:?}");
}

/// The function's future is `'static` only because `Owned` has a `'static` bound, which the
/// attribute macro can't see.
#[tokio::test(start_paused = true)]
async fn a_generic_function_with_owned_parameters_finishes_when_its_call_is_dropped() {
    trait Owned: AsRef<Shop> + Send + Sync + 'static {}
    impl Owned for Arc<Shop> {}
    #[once(key = "order:<id>", skip(shop), idempotent = "24h")]
    async fn pay<S: Owned>(shop: S, id: u64) -> Result<(), LockError> {
        shop.as_ref().step("charge").await;
        Ok(())
    }

    let (_, locks, _) = start().await;
    let shop = Arc::<Shop>::default();
    let leaving = timeout(SECOND / 2, locks.scope(pay(shop.clone(), 1)));
    leaving.await.unwrap_err();
    sleep(SECOND).await;

    assert_eq!(shop.steps(), ["charge"]);
}

/// Defines a function that borrows its argument. Each case needs its own function, because the
/// warning is logged only once per function.
macro_rules! borrowing {
    ($name:ident $(, $($argument:tt)*)?) => {
        #[once(key = "order:<id>" $(, $($argument)*)?, idempotent = "24h")]
        async fn $name(id: &str) -> Result<(), LockError> {
            Ok(())
        }
    };
}

#[tokio::test]
async fn a_borrowing_function_warns_once_if_it_is_not_protected_from_cancellation() {
    borrowing!(without_a_finisher);
    borrowing!(in_a_spawned_task);
    capture_logs();
    let locks = LockManager::in_memory();

    for id in ["1", "2"] {
        locks.scope(without_a_finisher(id)).await.unwrap();
    }
    let spawned = locks.scope(in_a_spawned_task("3"));
    let request = finish_on_drop(async { tokio::spawn(spawned).await });
    request.await.unwrap().unwrap();

    for function in ["without_a_finisher", "in_a_spawned_task"] {
        let [warning] = &logs_containing(Level::WARN, function)[..] else {
            panic!("`{function}` should have one warning");
        };
        assert!(warning.contains("FinishLayer") && warning.contains("`on_drop = cancel`"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_borrowing_function_does_not_warn_if_cancellation_is_prevented_or_allowed() {
    borrowing!(quiet_with_cancel, on_drop = cancel);
    borrowing!(quiet_in_a_request);
    borrowing!(quiet_after_a_drop);
    borrowing!(quiet_in_a_function);
    borrowing!(quiet_in_a_finish_layer);
    borrowing!(quiet_in_an_idempotency_layer);
    borrowing!(quiet_in_a_job);
    #[distributed_lock(key = "outer", on_drop = finish)]
    async fn finishing() -> Result<(), LockError> {
        quiet_in_a_function("1").await?;
        sleep(SECOND).await;
        quiet_after_a_drop("2").await
    }

    capture_logs();
    let (store, locks, _) = start().await;
    let calls = async {
        quiet_with_cancel("3").await.unwrap();
        finish_on_drop(quiet_in_a_request("4")).await.unwrap();
        timeout(SECOND / 2, finishing()).await.unwrap_err();
        let handler = service_fn(|()| quiet_in_a_finish_layer("5"));
        FinishLayer::new().layer(handler).oneshot(()).await.unwrap();

        let handler = post(async || quiet_in_an_idempotency_layer("7").await.unwrap());
        let layer = IdempotencyLayer::new(locks.clone(), "api", |_| Some("1".to_owned()));
        let request = Request::post("/").header("idempotency-key", "a");
        let router = Router::new()
            .route("/", handler)
            .layer(layer.at_most_once(false));
        let response = router.oneshot(request.body(Body::empty()).unwrap());
        assert!(response.await.unwrap().status().is_success());

        let hourly = Schedule::every(3_600 * SECOND);
        let job = locks.lock("job").schedule(hourly, |_| quiet_in_a_job("6"));
        store.fire("job", job).await;
    };
    locks.scope(calls).await;
    sleep(SECOND).await;

    for id in 1..=7 {
        let status = locks.status(format!("order:{id}")).await.unwrap();
        assert!(status.result.is_some(), "function {id} hasn't run");
    }
    assert_eq!(logs_containing(Level::WARN, "::quiet_"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_warning_for_a_dropped_call_explains_if_it_was_cancelled_inside_finish_on_drop() {
    capture_logs();
    let (_, locks, _) = start().await;
    let shop: &Shop = Box::leak(Box::default());
    let causes = |id| {
        let warnings = logs_containing(Level::WARN, id).into_iter();
        warnings
            .filter(|it| it.contains("comes from inside them"))
            .count()
    };

    // Like tower's timeout, this timeout doesn't drop the inner call when it fires. The call is
    // dropped later, together with the timeout's future.
    let inside = finish_on_drop(timeout(SECOND / 2, shop.mail("timeout-inside")));
    locks.scope(inside).await.unwrap_err();
    assert_eq!(causes("mail:timeout-inside"), 1);

    let advised = timeout(SECOND / 2, finish_on_drop(shop.mail("timeout-advised")));
    locks.scope(finish_on_drop(advised)).await.unwrap_err();
    sleep(SECOND).await;
    assert_eq!(
        (causes("mail:timeout-advised"), shop.steps()),
        (0, vec!["mail"])
    );
}

#[tokio::test(start_paused = true)]
async fn a_call_in_a_stream_finishes_when_wrapped_in_finish_on_drop() {
    let (_, locks, _) = start().await;
    let shop = Arc::new(Shop::default());

    let owned = shop.clone();
    let line = finish_on_drop(async move { owned.mail("1").await.map(|()| "sent") });
    let body = Body::from_stream(futures_util::stream::once(line));
    let client = locks.scope(axum::body::to_bytes(body, usize::MAX));
    timeout(SECOND / 2, client).await.unwrap_err();

    sleep(SECOND).await;
    assert_eq!(shop.steps(), ["mail"]);
}
