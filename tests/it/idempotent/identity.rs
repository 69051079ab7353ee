//! Whose result it is: another function, another key or another fingerprint makes another request.

use std::marker::PhantomData;

use distlock::distributed_lock;

use super::*;

/// What handles an event: two functions of one name, in two types.
mod handlers {
    use super::*;

    pub(super) struct SendReceipt;
    pub(super) struct BookRevenue(pub(super) Work);

    impl SendReceipt {
        #[distributed_lock(key = "event:<id>", idempotent = "24h")]
        pub(super) async fn handle(&self, id: u32) -> Result<(), LockError> {
            Ok(())
        }
    }

    impl BookRevenue {
        #[distributed_lock(key = "event:<id>", idempotent = "24h")]
        pub(super) async fn handle(&self, id: u32) -> Result<(), LockError> {
            self.0.clone().once_more().await.map(drop)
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
async fn a_method_of_the_same_name_on_another_type_gets_no_result() {
    let work = Work::default();
    let both = async {
        handlers::SendReceipt.handle(1).await.unwrap();
        handlers::BookRevenue(work.clone()).handle(1).await
    };
    let booked = LockManager::in_memory().scope(both).await;
    assert!(booked.is_err() || work.times() == 1, "it says that the revenue is booked, and it isn't");
}

#[tokio::test]
async fn a_function_of_the_same_name_in_another_module_gets_no_result() {
    let work = Work::default();
    let both = async {
        handlers::elsewhere::handle(1).await.unwrap();
        handlers::BookRevenue(work.clone()).handle(1).await
    };
    let booked = LockManager::in_memory().scope(both).await;
    assert!(booked.is_err() || work.times() == 1, "it says that the revenue is booked, and it isn't");
}

#[distributed_lock(keys = items.iter().map(|item| format!("item:{item}")), idempotent = "24h")]
async fn reserve(items: &[u32]) -> Result<Vec<u32>, LockError> {
    Ok(items.to_vec())
}

#[tokio::test]
async fn one_key_alone_gets_no_result_of_several() {
    let both = async {
        reserve(&[1, 2]).await.unwrap();
        reserve(&[1]).await
    };
    let reserved = LockManager::in_memory().scope(both).await;
    assert!(matches!(reserved, Err(LockError::DifferentRequest { .. })), "{reserved:?}");
}

#[tokio::test]
async fn several_keys_get_no_result_of_the_first_alone() {
    let both = async {
        reserve(&[1]).await.unwrap();
        reserve(&[1, 2]).await
    };
    let reserved = LockManager::in_memory().scope(both).await;
    assert!(matches!(reserved, Err(LockError::DifferentRequest { .. })), "item 2 isn't reserved: {reserved:?}");
}

#[tokio::test]
async fn a_call_without_a_fingerprint_gets_no_result_of_one_with_it() {
    let locks = LockManager::in_memory();
    locks.lock("k").idempotent(DAY).fingerprint(&100).run(async { Ok::<_, LockError>(100) }).await.unwrap();
    let other = locks.lock("k").idempotent(DAY).run(async { Ok::<_, LockError>(200) }).await;
    assert!(matches!(other, Err(LockError::DifferentRequest { .. })), "{other:?}");
}

#[tokio::test]
async fn work_without_a_function_gets_no_result_of_one() {
    let (locks, work) = (LockManager::in_memory(), Work::default());
    locks.scope(handlers::elsewhere::handle(1)).await.unwrap();
    let refund = async { work.clone().once_more().await.map(drop) };
    let refunded: Result<(), LockError> = locks.lock("event:1").idempotent(DAY).run(refund).await;
    assert!(refunded.is_err() || work.times() == 1, "it says that the work is done, and it isn't");
}

/// What is done with an event, for each kind of it.
mod generic {
    use super::*;

    pub(super) struct Charge;
    pub(super) struct Refund;

    pub(super) struct Worker<E>(pub(super) Work, pub(super) PhantomData<fn() -> E>);

    impl<E> Worker<E> {
        #[distributed_lock(key = "event:<id>", idempotent = "24h")]
        pub(super) async fn handle(&self, id: u32) -> Result<(), LockError> {
            self.0.clone().once_more().await.map(drop)
        }
    }

    #[distributed_lock(key = "event:<id>", idempotent = "24h")]
    pub(super) async fn process<E>(id: u32, work: &Work, _: PhantomData<fn() -> E>) -> Result<(), LockError> {
        work.clone().once_more().await.map(drop)
    }

    pub(super) trait Handler: Sync {
        fn work(&self) -> &Work;

        #[distributed_lock(key = "event:<id>", idempotent = "24h")]
        async fn handle(&self, id: u32) -> Result<(), LockError> {
            self.work().clone().once_more().await.map(drop)
        }
    }

    pub(super) struct SendReceipt(pub(super) Work);
    pub(super) struct BookRevenue(pub(super) Work);

    impl Handler for SendReceipt {
        fn work(&self) -> &Work {
            &self.0
        }
    }

    impl Handler for BookRevenue {
        fn work(&self) -> &Work {
            &self.0
        }
    }
}

#[tokio::test]
async fn a_method_of_a_generic_type_gets_no_result_of_another_type() {
    use generic::{Charge, Refund, Worker};
    let (charged, refunded) = (Work::default(), Work::default());
    let both = async {
        Worker::<Charge>(charged.clone(), PhantomData).handle(1).await.unwrap();
        Worker::<Refund>(refunded.clone(), PhantomData).handle(1).await
    };
    let answer = LockManager::in_memory().scope(both).await;
    assert!(answer.is_err() || refunded.times() == 1, "it says that the refund is done, and it isn't");
}

#[tokio::test]
async fn a_generic_function_gets_no_result_of_another_type() {
    let (charged, refunded) = (Work::default(), Work::default());
    let both = async {
        generic::process(1, &charged, PhantomData::<fn() -> generic::Charge>).await.unwrap();
        generic::process(1, &refunded, PhantomData::<fn() -> generic::Refund>).await
    };
    let answer = LockManager::in_memory().scope(both).await;
    assert!(answer.is_err() || refunded.times() == 1, "it says that the refund is done, and it isn't");
}

#[tokio::test]
async fn a_provided_method_of_a_trait_gets_no_result_of_another_type() {
    use generic::Handler;
    let booked = Work::default();
    let both = async {
        generic::SendReceipt(Work::default()).handle(1).await.unwrap();
        generic::BookRevenue(booked.clone()).handle(1).await
    };
    let answer = LockManager::in_memory().scope(both).await;
    assert!(answer.is_err() || booked.times() == 1, "it says that the revenue is booked, and it isn't");
}
