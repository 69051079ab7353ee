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
        let app = with_locks(app, LockManager::in_memory());
        let response = app.oneshot(Request::new(String::new())).await.unwrap();
        assert_eq!(response.status(), 200);
    }
}

mod mock_store {
    sample!("simulate-store-failures-1");
}

mod assert_locked {
    sample!("assert-that-a-lock-is-held-1");
}

mod crashes {
    sample!("testing-crashes-1");
}

mod crashes_with_http {
    sample!("testing-crashes-2");
}
