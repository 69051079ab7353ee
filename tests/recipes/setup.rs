//! Tests the recipes that integrate distlock with a service's configuration, state and errors.

mod configuration {
    sample!("using-a-configuration-file-1");

    #[tokio::test(start_paused = true)]
    async fn the_example_config_file_overrides_the_ttl_but_not_the_owner_name() {
        distlock::test_util::follow_tokio_clock(std::time::SystemTime::now());
        let page = include_str!("../../docs/recipes/setup.md");
        let file = crate::markdown::blocks(page, "json")[0];
        let mut file: serde_json::Value = serde_json::from_str(file).unwrap();
        file["locks"]["url"] = "memory://".into();
        let locks = connect(&file.to_string()).await.unwrap();

        let _guard = locks.lock("order:42").acquire().await.unwrap();
        let holder = &locks.status("order:42").await.unwrap().holders[0];
        assert!(holder.remaining.unwrap().as_secs() > 30);
        assert!(holder.owner.ends_with(&format!("/{}", std::process::id())));
    }
}

mod anyhow_errors {
    use crate::fixture::*;

    sample!("http-errors-1");

    #[distlock::distributed_lock(key = "order:<id>")]
    async fn ship(id: u64) -> anyhow::Result<()> {
        anyhow::bail!("order {id} is out of stock")
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_lock_returns_409_with_retry_after() {
        let (_, locks) = start().await;
        let _other = locks.lock("order:42").acquire().await.unwrap();
        let error = locks.scope(ship(42)).await.unwrap_err();
        let response = to_response(error.context("shipping"));
        assert_eq!(response.status(), StatusCode::CONFLICT);
        assert_eq!(response.headers()["Retry-After"], "1");
    }

    #[tokio::test(start_paused = true)]
    async fn an_application_error_returns_500() {
        let (_, locks) = start().await;
        let response = to_response(locks.scope(ship(42)).await.unwrap_err());
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }
}

mod without_a_global {
    use axum::extract::State;
    use tower::ServiceExt;

    use crate::fixture::*;

    sample!("dependency-injection-1");

    type MailError = distlock::LockError;

    struct Mailer;

    impl Mailer {
        async fn email_invoice(&self, order: u64) -> Result<(), MailError> {
            record(format!("invoice {order}"));
            seconds(1).await;
            Ok(())
        }
    }

    fn app(locks: LockManager) -> Arc<App> {
        Arc::new(App {
            locks,
            mailer: Mailer,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_does_not_cause_a_second_invoice() {
        let (store, locks) = start().await;
        let app = app(locks);
        store.crash(|_| app.send_invoice(42)).await;

        let retry = app.send_invoice(42).await;
        assert!(matches!(retry, Err(MailError::InDoubt { .. })));
        assert_eq!(effects("invoice").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn finish_layer_keeps_a_method_running_after_the_client_disconnects() {
        let (_, locks) = start().await;
        let handler = async |State(app): State<Arc<App>>| app.send_invoice(42).await;
        let router = axum::Router::new()
            .route("/", axum::routing::any(handler))
            .layer(distlock::http::FinishLayer::new())
            .with_state(app(locks.clone()));

        tokio::select! {
            _ = router.oneshot(axum::http::Request::new(String::new())) => panic!("it has ended"),
            () = until("invoice") => {}
        }
        seconds(2).await;
        assert!(locks.status("invoice:42").await.unwrap().result.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_scheduled_method_runs_with_an_injected_lock_manager() {
        let (store, locks) = start().await;
        let status = store.fire("report", app(locks).report()).await.unwrap();
        assert_eq!(status.last_error, None);
    }

    #[tokio::test(start_paused = true)]
    async fn two_lock_managers_on_the_same_store_exclude_each_other() {
        let (store, locks) = start().await;
        let _guard = locks.lock("order:42").acquire().await.unwrap();
        let refused = replica(&store).await.lock("order:42").acquire().await;
        assert!(refused.unwrap_err().is_busy());
    }
}
