//! Tests that a saved result is only replayed for the same request. A call with a different
//! function, key or fingerprint is a different request.

use std::fmt::Debug;
use std::marker::PhantomData;

use distlock::distributed_lock;

use super::*;

async fn is_another_request<T: Debug>(
    first: impl Future<Output = Result<T, LockError>>,
    second: impl Future<Output = Result<T, LockError>>,
) {
    let locks = LockManager::in_memory();
    locks.scope(first).await.unwrap();
    let answer = locks.scope(second).await;
    assert!(
        matches!(answer, Err(LockError::DifferentRequest { .. })),
        "{answer:?}"
    );
}

/// Two event handler types whose methods have the same name.
mod handlers {
    use super::*;

    pub(super) struct SendReceipt;
    pub(super) struct BookRevenue;

    impl SendReceipt {
        #[distributed_lock(key = "event:<id>", idempotent = "24h", skip(self))]
        pub(super) async fn handle(&self, id: u32) -> Result<(), LockError> {
            Ok(())
        }
    }

    impl BookRevenue {
        #[distributed_lock(key = "event:<id>", idempotent = "24h", skip(self))]
        pub(super) async fn handle(&self, id: u32) -> Result<(), LockError> {
            Ok(())
        }
    }

    pub(super) mod elsewhere {
        use super::*;

        #[distributed_lock(key = "event:<id>", idempotent = "24h")]
        pub(in super::super) async fn handle(id: u32) -> Result<(), LockError> {
            Ok(())
        }
    }
}

#[tokio::test]
async fn methods_with_the_same_name_on_different_types_do_not_share_results() {
    is_another_request(
        handlers::SendReceipt.handle(1),
        handlers::BookRevenue.handle(1),
    )
    .await;
}

#[tokio::test]
async fn functions_with_the_same_name_in_different_modules_do_not_share_results() {
    is_another_request(
        handlers::elsewhere::handle(1),
        handlers::BookRevenue.handle(1),
    )
    .await;
}

#[distributed_lock(keys = items.iter().map(|item| format!("item:{item}")), idempotent = "24h", skip(items), allow(first_key_may_vary))]
async fn reserve(items: &[u32]) -> Result<Vec<u32>, LockError> {
    Ok(items.to_vec())
}

#[tokio::test]
async fn a_single_key_call_does_not_replay_a_multi_key_result() {
    is_another_request(reserve(&[1, 2]), reserve(&[1])).await;
}

#[tokio::test]
async fn a_multi_key_call_does_not_replay_the_result_of_its_first_key() {
    is_another_request(reserve(&[1]), reserve(&[1, 2])).await;
}

#[tokio::test]
async fn a_call_without_a_fingerprint_does_not_replay_a_fingerprinted_result() {
    let locks = LockManager::in_memory();
    locks
        .lock("k")
        .idempotent(DAY)
        .name("work")
        .fingerprint(&100)
        .run(async { Ok::<_, LockError>(100) })
        .await
        .unwrap();
    let other = locks
        .lock("k")
        .idempotent(DAY)
        .name("work")
        .run(async { Ok::<_, LockError>(200) })
        .await;
    assert!(
        matches!(other, Err(LockError::DifferentRequest { .. })),
        "{other:?}"
    );
}

#[tokio::test]
async fn manual_calls_do_not_replay_the_result_of_an_annotated_function() {
    let locks = LockManager::in_memory();
    locks.scope(handlers::elsewhere::handle(1)).await.unwrap();
    let refunded: Result<(), LockError> = locks
        .lock("event:1")
        .idempotent(DAY)
        .name("work")
        .run(async { Ok(()) })
        .await;
    assert!(
        matches!(refunded, Err(LockError::DifferentRequest { .. })),
        "{refunded:?}"
    );
}

/// Event handlers that are generic over the kind of event.
mod generic {
    use super::*;

    pub(super) struct Charge;
    pub(super) struct Refund;

    pub(super) struct Worker<E>(pub(super) PhantomData<fn() -> E>);

    impl<E> Worker<E> {
        #[distributed_lock(key = "event:<id>", idempotent = "24h", skip(self))]
        pub(super) async fn handle(&self, id: u32) -> Result<(), LockError> {
            Ok(())
        }
    }

    #[distributed_lock(key = "event:<id>", idempotent = "24h")]
    pub(super) async fn process<E>(id: u32, _: PhantomData<fn() -> E>) -> Result<(), LockError> {
        Ok(())
    }

    pub(super) trait Handler: Sync {
        #[distributed_lock(key = "event:<id>", idempotent = "24h", skip(self))]
        async fn handle(&self, id: u32) -> Result<(), LockError> {
            Ok(())
        }
    }

    pub(super) struct SendReceipt;
    pub(super) struct BookRevenue;

    impl Handler for SendReceipt {}
    impl Handler for BookRevenue {}
}

#[tokio::test]
async fn methods_of_a_generic_type_do_not_share_results_across_type_arguments() {
    use generic::{Charge, Refund, Worker};
    is_another_request(
        Worker::<Charge>(PhantomData).handle(1),
        Worker::<Refund>(PhantomData).handle(1),
    )
    .await;
}

#[tokio::test]
async fn a_generic_function_does_not_share_results_across_type_arguments() {
    is_another_request(
        generic::process(1, PhantomData::<fn() -> generic::Charge>),
        generic::process(1, PhantomData::<fn() -> generic::Refund>),
    )
    .await;
}

#[tokio::test]
async fn a_default_trait_method_does_not_share_results_across_implementors() {
    use generic::Handler;
    is_another_request(
        generic::SendReceipt.handle(1),
        generic::BookRevenue.handle(1),
    )
    .await;
}
