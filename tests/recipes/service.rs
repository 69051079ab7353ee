//! Tests the recipes whose code is taken from `examples/service`.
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

    /// Pays with an empty card token, so that the arguments match those of a request from `send`,
    /// which has an empty body.
    async fn receipt_of(order: u64) -> Result<String, PayError> {
        let payment = pay_order(Customer { id: 1 }, order, String::new());
        Ok(payment.await?.receipt)
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_after_any_crash_returns_the_receipt_and_charges_once() {
        start().await;
        let mut order = 100;
        distlock::test_util::crash_at_each_await(async |store| {
            order += 1;
            store.crash(|_| receipt_of(order)).await;

            let locks = LockManager::builder().store(store).build().await.unwrap();
            let receipt = locks.scope(receipt_of(order)).await.unwrap();
            assert_eq!(effects(&format!("charge order:{order} ")), [receipt]);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_retry_of_a_payment_succeeds_after_a_crash() {
        let (store, locks) = start().await;
        let payment = locks.scope(receipt_of(42));
        crash_at(until("charge"), &store, "order:42", payment).await;

        let response = send(&locks, Request::post("/orders/42/pay")).await;
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(effects("charge").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_payments_for_one_order_send_only_one_request_to_the_provider() {
        let (store, locks) = start().await;
        let other = replica(&store).await;
        let receipts = tokio::try_join!(locks.scope(receipt_of(42)), other.scope(receipt_of(42)));

        let (first, second) = receipts.unwrap();
        assert_eq!(first, second);
        assert_eq!(effects("request").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_handler_returns_503_with_retry_after_during_an_outage() {
        let (store, locks) = start().await;
        store.fail(u32::MAX);
        let request = send(&locks, Request::post("/orders/42/pay"));
        let response = timeout(Duration::from_secs(13), request).await.unwrap();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(response.headers().contains_key("Retry-After"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_can_be_paid_with_another_card_after_a_decline() {
        let (_, locks) = start().await;
        let declined = locks.scope(pay("order:42".into(), 1200, "declined".into()));
        let response = declined.await.unwrap_err().into_response();
        assert_eq!(response.status(), StatusCode::PAYMENT_REQUIRED);

        let response = send(&locks, Request::post("/orders/42/pay")).await;
        assert_eq!(response.status(), StatusCode::OK);
    }

    #[tokio::test(start_paused = true)]
    async fn checkout_sees_a_cancellation_or_a_discount_that_it_had_to_wait_for() {
        let (_, locks) = start().await;
        for (order, change, expected) in [(7, "cancelled", 404), (8, "discounted", 200)] {
            let guard = locks.lock(format!("order:{order}")).acquire().await;
            let change = async {
                seconds(1).await;
                record(format!("{change} {order}"));
                guard.unwrap().release().await.unwrap();
            };
            let request = send(&locks, Request::post(format!("/orders/{order}/pay")));
            assert_eq!(tokio::join!(request, change).0.status(), expected);
        }

        assert_eq!(effects("charge").len(), 1);
        let paid = pay_order(Customer { id: 1 }, 8, String::new());
        assert_eq!(locks.scope(paid).await.unwrap().cents, 900);
    }

    #[tokio::test(start_paused = true)]
    async fn a_charge_survives_a_client_disconnect() {
        let (_, locks) = start().await;
        tokio::select! {
            _ = send(&locks, Request::post("/orders/42/pay")) => panic!("the request has ended"),
            () = until("charge") => {}
        }
        seconds(2).await;
        assert_eq!(effects("receipt").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_idempotency_layer_replays_the_response_to_a_retried_payment() {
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
    fn a_wrapped_lock_error_keeps_its_http_status() {
        let response = PayError::from(LockError::ShuttingDown).into_response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test(start_paused = true)]
    async fn the_job_finishes_other_payments_when_one_fails() {
        let (store, locks) = start().await;
        let unanswered = pay("order:1".into(), 1200, shop::UNANSWERED.into());
        locks.scope(unanswered).await.unwrap_err();
        drop_at(until("charge order:42"), store.crash(|_| receipt_of(42))).await;
        assert_eq!(shop::open_references().await.unwrap().len(), 2);

        let job = finish_payments();
        store.fire("finish-payments", job).await.unwrap();
        assert_eq!(
            effects("receipt"),
            ["receipt 1: charge order:42 with key 1."]
        );
        assert_eq!(effects("charge").len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn an_invoice_is_sent_once() {
        let (_, locks) = start().await;
        for _ in 0..2 {
            let response = send(&locks, Request::post("/orders/42/invoice")).await;
            assert_eq!(response.status(), StatusCode::OK);
        }
        assert_eq!(effects("invoice"), ["invoice 42"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_invoice_is_not_sent_again() {
        let (store, locks) = start().await;
        store.crash(|_| send_invoice(42)).await;

        let retry = locks.scope(send_invoice(42)).await;
        assert!(matches!(
            retry,
            Err(MailError::Lock(LockError::InDoubt { .. }))
        ));
        assert_eq!(effects("invoice").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn no_invoice_is_sent_for_an_unknown_order() {
        let (_, locks) = start().await;
        let response = send(&locks, Request::post("/orders/0/invoice")).await;
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
        assert_eq!(effects("invoice"), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_webhook_that_is_delivered_twice_is_handled_only_once() {
        let (_, locks) = start().await;
        record_log();
        for _ in 0..2 {
            locks.scope(webhook("evt_17".to_owned())).await.unwrap();
        }
        assert_eq!(logged("INFO", "handling an event"), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_health_check_passes_when_the_store_responds() {
        let (_, locks) = start().await;
        let response = send(&locks, Request::get("/health/store")).await;
        assert_eq!(response.status(), 200);
    }

    #[tokio::test]
    #[ignore = "races a clock"]
    async fn the_service_passes_its_readiness_probe_during_a_store_outage() {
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
    async fn stopping_the_leader_does_not_interrupt_a_payment() {
        let (_, locks) = start().await;
        let mut leader = tokio::spawn(locks.lock("outbox").lead(relay_outbox));
        tokio::spawn(locks.scope(receipt_of(42)));
        let stop = async {
            tokio::select! {
                () = until("charge") => {}
                ended = &mut leader => panic!("the leader has ended: {ended:?}"),
            }
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        serve(&locks, listener, Router::new(), stop).await;
        assert_eq!(effects("receipt").len(), 1);
        assert!(leader.await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn a_request_accepted_before_sigterm_can_still_acquire_its_lock() {
        let locks = LockManager::in_memory();
        let sigterm = Arc::new(Notify::new());
        let handler = async |State((locks, sigterm)): State<(LockManager, Arc<Notify>)>| {
            // The sleep simulates a query, during which the shutdown begins.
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
