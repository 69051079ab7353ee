//! Tests `recover` and `definite` on different kinds of functions.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use distlock::{Lease, LockError, LockManager, distributed_lock};

use super::PayError;

type Paid = Result<String, PayError>;
type Found = Result<Option<String>, PayError>;

/// This type deliberately doesn't implement `Clone`.
struct Order(String);

#[allow(clippy::unused_async)]
async fn find(order: &Order) -> Found {
    Ok(Some(order.0.clone()))
}

fn order() -> Order {
    Order("found".to_owned())
}

/// Asserts that the first call times out, and that the second call recovers the result.
async fn assert_recovers(call: impl AsyncFn() -> Paid) {
    let calls = async {
        assert!(matches!(call().await, Err(PayError::Timeout)));
        assert_eq!(call().await.unwrap(), "found");
    };
    LockManager::in_memory().scope(calls).await;
}

#[tokio::test]
async fn recover_can_borrow_parameters_that_the_body_owns() {
    #[distributed_lock(key = "<order.0>", idempotent = "1h", skip(order), recover = find(&order), settle = Duration::ZERO)]
    async fn owned(order: Order) -> Paid {
        drop(order);
        Err(PayError::Timeout)
    }

    #[distributed_lock(key = "order:<id>", idempotent = "1h", skip(order), recover = find(&order), settle = Duration::ZERO)]
    async fn pattern((id, order): (u32, Order)) -> Paid {
        Err(PayError::Timeout)
    }

    #[distributed_lock(key = "found", global, idempotent = "1h", skip(order), recover = take(&mut order, &lease), settle = Duration::ZERO, lease = lease)]
    async fn mutable(mut order: Order) -> Paid {
        lease.ensure_held()?;
        order.0.clear();
        Err(PayError::Timeout)
    }

    #[allow(clippy::unused_async)]
    async fn take(order: &mut Order, lease: &Lease) -> Result<Option<String>, LockError> {
        lease
            .ensure_held()
            .map(|()| Some(std::mem::take(&mut order.0)))
    }

    assert_recovers(async || owned(order()).await).await;
    assert_recovers(async || pattern((1, order())).await).await;
    assert_recovers(async || mutable(order()).await).await;
}

#[tokio::test]
async fn recover_works_on_functions_that_return_a_future() {
    #[async_trait]
    trait Shop {
        async fn shared(self: Arc<Self>, id: u32) -> Paid;
        async fn exclusive(&mut self, id: u32) -> Paid;
    }

    #[async_trait]
    impl Shop for Order {
        #[distributed_lock(key = "order:<id>", idempotent = "1h", skip(self), recover = find(&self), settle = Duration::ZERO, on_drop = finish)]
        async fn shared(self: Arc<Self>, id: u32) -> Paid {
            Err(PayError::Timeout)
        }

        #[distributed_lock(key = "order:<id>", idempotent = "1h", skip(self), recover = find(self), settle = Duration::ZERO)]
        async fn exclusive(&mut self, id: u32) -> Paid {
            self.0.clear();
            Err(PayError::Timeout)
        }
    }

    #[distributed_lock(key = "<order.0>", idempotent = "1h", skip(order), recover = find(&order), settle = Duration::ZERO)]
    fn opaque(order: Order) -> impl Future<Output = Paid> + Send {
        drop(order);
        std::future::ready(Err(PayError::Timeout))
    }

    assert_recovers(async || Arc::new(order()).shared(1).await).await;
    assert_recovers(async || order().exclusive(1).await).await;
    assert_recovers(async || opaque(order()).await).await;
}

#[test]
fn a_blocking_function_recovers_without_a_runtime() {
    #[distributed_lock(
        key = "k", global, blocking, manager = locks, wait = "60s", idempotent = "1h", skip(returned),
        recover = Ok::<_, PayError>(None), settle = Duration::from_millis(50),
    )]
    fn pay(locks: &LockManager, returned: Paid) -> Paid {
        returned
    }

    let folder = tempfile::tempdir().unwrap();
    let locks =
        LockManager::connect_blocking(format!("file://{}", folder.path().display())).unwrap();
    assert!(matches!(
        pay(&locks, Err(PayError::Timeout)),
        Err(PayError::Timeout)
    ));
    assert_eq!(pay(&locks, Ok("second".to_owned())).unwrap(), "second");
}

#[tokio::test]
async fn definite_accepts_patterns_with_alternatives_or_a_match_guard() {
    #[distributed_lock(
        key = "k", global, idempotent = "1h", skip(error), at_most_once,
        definite = PayError::Declined | PayError::Lock(LockError::NotInstalled),
    )]
    async fn alternatives(error: PayError) -> Paid {
        Err(error)
    }

    #[distributed_lock(key = "k", global, idempotent = "1h", skip(status), at_most_once, definite = code if *code < 500, or_else = |_| Err(0))]
    async fn guard(status: u16) -> Result<(), u16> {
        Err(status)
    }

    let calls = async {
        alternatives(PayError::Declined).await.unwrap_err();
        alternatives(LockError::NotInstalled.into())
            .await
            .unwrap_err();
        assert!(matches!(
            alternatives(PayError::Timeout).await,
            Err(PayError::Timeout)
        ));
        assert!(matches!(
            alternatives(PayError::Timeout).await,
            Err(PayError::Lock(LockError::InDoubt { .. }))
        ));
    };
    LockManager::in_memory().scope(calls).await;
    let calls = async { [guard(402).await, guard(504).await, guard(402).await] };
    assert_eq!(
        LockManager::in_memory().scope(calls).await,
        [Err(402), Err(504), Err(0)]
    );
}

#[tokio::test]
async fn a_busy_second_lock_does_not_leave_the_key_in_doubt() {
    #[distributed_lock(key = "order", idempotent = "1h", at_most_once)]
    #[distributed_lock(key = "account")]
    async fn pay() -> Result<(), LockError> {
        Ok(())
    }

    let locks = LockManager::in_memory();
    let account = locks.lock("account").acquire().await.unwrap();
    assert!(locks.scope(pay()).await.unwrap_err().is_busy());
    account.release().await.unwrap();
    locks.scope(pay()).await.unwrap();
}
