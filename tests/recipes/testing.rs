//! Runs the testing recipes. Most of their samples are tests themselves.

mod own_locks {
    sample!("give-each-test-its-own-locks-1");
}

mod whole_server {
    use tower::ServiceExt;

    sample!("test-a-whole-server-1");

    #[distlock::distributed_lock(key = "stock")]
    async fn count_stock() -> Result<(), distlock::LockError> {
        Ok(())
    }

    #[tokio::test]
    async fn a_handler_can_use_the_lock_manager_that_the_test_provides() {
        let app = Router::new().route("/", axum::routing::get(count_stock));
        let app = app.layer(distlock::http::FinishLayer::new());
        let app = with_locks(app, LockManager::in_memory());
        let response = app.oneshot(Request::new(String::new())).await.unwrap();
        assert_eq!(response.status(), 200);
    }
}

mod mock_store {
    sample!("simulate-store-failures-1");
}

mod crashes {
    sample!("testing-crashes-1");
}

mod crashes_with_http {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
    use std::time::SystemTime;

    use axum::extract::State;
    use distlock::LockManager;
    use distlock::test_util::{crash_at_each_await, follow_tokio_clock};

    sample!("testing-crashes-2");

    type Error = Box<dyn std::error::Error + Send + Sync>;

    #[distlock::once(key = "order:<id>", idempotent = "30d", recover = find_charge(url), settle = "2m")]
    async fn pay(id: u64, url: &str) -> Result<(), Error> {
        reqwest::Client::new()
            .post(url)
            .send()
            .await?
            .error_for_status()?;
        Ok(())
    }

    async fn find_charge(url: &str) -> Result<Option<()>, Error> {
        let charges: u32 = reqwest::get(url).await?.text().await?.parse()?;
        Ok((charges > 0).then_some(()))
    }

    #[tokio::test]
    async fn each_crash_charges_once() {
        follow_tokio_clock(SystemTime::now());
        crash_at_each_await(async |store| {
            let charges = Arc::new(AtomicU32::new(0));
            let url = mock_provider(charges.clone()).await;
            store.crash(|_| pay(42, &url)).await;
            skip_ahead().await;

            let locks = LockManager::builder().store(store).build().await.unwrap();
            locks.scope(pay(42, &url)).await.unwrap();
            assert_eq!(charges.load(Relaxed), 1);
        })
        .await;
    }

    /// Starts a server on which `POST` charges, and `GET` counts the charges. Returns its URL.
    async fn mock_provider(charges: Arc<AtomicU32>) -> String {
        let charge = async |charges: State<Arc<AtomicU32>>| _ = charges.fetch_add(1, Relaxed);
        let count = async |charges: State<Arc<AtomicU32>>| charges.load(Relaxed).to_string();
        let routes = axum::routing::post(charge).get(count).with_state(charges);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, routes).into_future());
        url
    }
}
