//! The recipes that are excerpts of `examples/service`.
#![allow(dead_code, reason = "`tests/services` runs `main`, as real processes")]

sample!("service");

mod tests {
    use std::sync::Arc;

    use axum::http::{Request, StatusCode};
    use axum::response::{IntoResponse, Response};
    use tokio::sync::Notify;
    use tower::ServiceExt;

    use super::*;
    use crate::fixture::*;

    async fn send(locks: &LockManager, request: axum::http::request::Builder) -> Response {
        let response = app(locks)
            .unwrap()
            .oneshot(request.body(String::new()).unwrap());
        locks.scope(response).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_after_a_crash_gets_the_receipt() {
        let (store, locks) = start().await;
        store.crash(|_| pay(42, 1200)).await;
        assert_eq!(locks.scope(pay(42, 1200)).await.unwrap(), "charge 42: 1200");
        assert_eq!(effects("charge").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_payment_passes_the_manuals_crash_test() {
        start().await;
        let mut order = 100;
        distlock::test_util::crash_at_each_await(async |store| {
            order += 1;
            store.crash(|_| pay(order, 1200)).await;

            let locks = LockManager::builder().store(store).build().await.unwrap();
            locks.scope(pay(order, 1200)).await.unwrap();
            assert_eq!(effects(&format!("charge {order}:")).len(), 1);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_pending_charge_is_not_repeated() {
        let (_, locks) = start().await;
        for _ in 0..2 {
            assert!(locks.scope(pay(shop::PENDING, 1200)).await.is_err());
            seconds(600).await;
        }
        assert!(effects("charge").is_empty());
        assert_eq!(locks.doubts("order:").await.unwrap().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_charge_between_the_two_lookups_prevents_a_new_key() {
        record("charge 42: 1200");
        assert!(matches!(count_declines(42).await, Err(PayError::Pending)));
    }

    #[tokio::test(start_paused = true)]
    async fn eight_retries_cover_a_crash_before_the_charge() {
        let (store, locks) = start().await;
        record("the provider hangs");
        crash_at(seconds(1), &store, "order:42", locks.scope(pay(42, 1200))).await;
        record("the provider is back");

        for retry in 1..=8 {
            let response = send(&locks, Request::post("/orders/42/pay")).await;
            let Some(delay) = response.headers().get("Retry-After") else {
                assert!(retry > 1, "{response:?}");
                break;
            };
            seconds(delay.to_str().unwrap().parse().unwrap()).await;
        }
        assert_eq!(effects("charge").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_handler_responds_during_an_outage() {
        let (store, locks) = start().await;
        store.fail(u32::MAX);
        let request = send(&locks, Request::post("/orders/42/pay"));
        let response = timeout(Duration::from_secs(13), request).await.unwrap();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(response.headers().contains_key("Retry-After"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_declined_card_leaves_no_doubt() {
        let (_, locks) = start().await;
        let response = send(&locks, Request::post("/orders/13/pay")).await;
        assert_eq!(response.status(), StatusCode::PAYMENT_REQUIRED);
        assert!(locks.doubts("order:").await.unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_charge_survives_a_hang_up() {
        let (_, locks) = start().await;
        tokio::select! {
            _ = send(&locks, Request::post("/orders/42/pay")) => panic!("the request has ended"),
            () = until("charge") => {}
        }
        seconds(2).await;
        assert!(locks.status("order:42").await.unwrap().result.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_layer_replays_a_response() {
        let (_, locks) = start().await;
        for is_retry in [false, true] {
            let request = Request::post("/orders/42/pay").header("Idempotency-Key", "8e03978e");
            let response = send(&locks, request).await;
            assert_eq!(response.status(), StatusCode::OK);
            assert_eq!(
                response.headers().contains_key("Idempotent-Replayed"),
                is_retry
            );
        }
    }

    #[test]
    fn a_lock_error_keeps_its_status() {
        let response = PayError::from(LockError::ShuttingDown).into_response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test(start_paused = true)]
    async fn the_job_recovers_payments_beside_one_that_fails() {
        let (store, locks) = start().await;
        for order in [shop::UNSEARCHABLE, 42] {
            store.crash(|_| pay(order, 1200)).await;
        }

        store
            .fire("reconcile", reconcile(locks.clone()))
            .await
            .unwrap();
        assert!(locks.doubt("order:1").await.unwrap().is_some());
        assert!(locks.status("order:42").await.unwrap().result.is_some());
        assert_eq!(effects("charge").len(), 2);
    }

    #[distlock::once(key = "order:<order>:refund")]
    async fn refund(order: u64) -> Result<(), LockError> {
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn another_kind_of_key_is_logged_and_stays_in_doubt() {
        let (store, locks) = start().await;
        record_log();
        store.crash(|_| refund(4)).await;

        // After a day, a look-up that finds nothing would end this doubt.
        seconds(86_400).await;
        store
            .fire("reconcile", reconcile(locks.clone()))
            .await
            .unwrap();
        assert!(locks.doubt("order:4:refund").await.unwrap().is_some());
        assert_eq!(logged("WARN", r#"doubt.key="order:4:refund""#), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_webhook_is_handled_once() {
        let (_, locks) = start().await;
        record_log();
        for _ in 0..2 {
            locks.scope(webhook("evt_17".to_owned())).await.unwrap();
        }
        assert_eq!(logged("INFO", "handling an event"), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_answers_is_healthy() {
        let (_, locks) = start().await;
        let response = send(&locks, Request::get("/health/store")).await;
        assert_eq!(response.status(), 200);
    }

    #[tokio::test]
    async fn an_outage_leaves_the_replica_ready() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let locks = LockManager::builder()
            .url(format!("redis://{}", silent.local_addr().unwrap()))
            .connect_timeout(Duration::from_millis(200))
            .command_timeout(Duration::from_millis(200))
            .build_lazy()
            .unwrap();

        let status = async |path| send(&locks, Request::get(path)).await.status();
        assert_eq!(status("/health/store").await, 503);
        assert_eq!(status("/health").await, 200);
    }

    #[tokio::test(start_paused = true)]
    async fn the_leaders_end_cuts_off_no_payment() {
        let (store, locks) = start().await;
        let mut leader = tokio::spawn(locks.lock("outbox").lead(relay_outbox));
        tokio::spawn(locks.scope(pay(42, 1200)));
        let stop = async {
            tokio::select! {
                () = until("charge") => {}
                ended = &mut leader => panic!("the leader has ended: {ended:?}"),
            }
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        serve(&locks, listener, Router::new(), stop).await;
        let other = replica(&store).await;
        assert!(other.status("order:42").await.unwrap().result.is_some());
        assert!(leader.await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn an_accepted_request_gets_its_lock_after_sigterm() {
        let locks = LockManager::in_memory();
        let sigterm = Arc::new(Notify::new());
        let handler = async |State((locks, sigterm)): State<(LockManager, Arc<Notify>)>| {
            // The sleep stands for a query, during which the shutdown begins.
            sigterm.notify_one();
            tokio::time::sleep(Duration::from_millis(50)).await;
            locks.lock("order:42").acquire().await?.release().await
        };
        let app = Router::new().route("/", get(handler));
        let app = app.with_state((locks.clone(), sigterm.clone()));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let request = client.get(format!("http://{}", listener.local_addr().unwrap()));
        let server = serve(&locks, listener, app, sigterm.notified());
        let (response, ()) = tokio::join!(request.send(), server);
        assert_eq!(response.unwrap().status(), 200);

        let late = locks.lock("order:42").acquire().await;
        assert!(matches!(late, Err(LockError::ShuttingDown)));
    }
}
