//! The recipes for saved results that the complete service doesn't have.

mod refunds {
    use crate::fixture::*;
    use crate::shop::{self, PayError};

    sample!("refunds-and-second-payments-1");
    sample!("refunds-and-second-payments-2");

    #[tokio::test(start_paused = true)]
    async fn each_refund_has_its_own_result() {
        let (_, locks) = start().await;
        let refund = |number, cents| locks.scope(refund(42, number, cents));
        assert_eq!(refund(1, 500).await.unwrap(), "refund 42/1: 500");
        assert_eq!(refund(2, 700).await.unwrap(), "refund 42/2: 700");
        assert!(matches!(
            refund(1, 700).await,
            Err(PayError::Lock(LockError::DifferentRequest { .. }))
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn the_job_recovers_a_refund() {
        let (store, locks) = start().await;
        store.crash(|_| refund(42, 2, 700)).await;

        let job = reconcile_refunds(locks.clone());
        store.fire("reconcile-refunds", job).await.unwrap();
        assert!(locks.status("refund:42:2").await.unwrap().result.is_some());
        assert_eq!(effects("refund").len(), 1);
    }
}

mod text_ids {
    use crate::fixture::*;

    sample!("reconcile-payments-that-nobody-retries-2");

    #[distlock::once(key = "order:<order>")]
    async fn pay(order: String) -> Result<(), distlock::LockError> {
        Ok(())
    }

    #[distlock::once(key = "order:<order>:refund")]
    async fn refund(order: String) -> Result<(), distlock::LockError> {
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_refund_is_not_taken_for_a_payment() {
        let (store, locks) = start().await;
        store.crash(|_| pay("50%off".to_owned())).await;
        store.crash(|_| refund("4".to_owned())).await;

        let doubts = locks.doubts("order:").await.unwrap();
        let orders: Vec<_> = doubts.iter().filter_map(order_of).collect();
        assert_eq!(doubts.len(), 2);
        assert_eq!(orders, ["50%off"]);
    }
}

mod replays {
    use crate::fixture::*;

    sample!("idempotency-1");

    #[distlock::once(key = "ticket:<id>")]
    async fn draw(id: u64) -> Result<usize, LockError> {
        record("draw");
        Ok(effects("draw").len())
    }

    #[tokio::test(start_paused = true)]
    async fn a_replay_and_its_expiry_are_reported() {
        let (_, locks) = start().await;
        for expected in ["ticket 1, replayed: false", "ticket 1, replayed: true"] {
            assert_eq!(locks.scope(describe(7)).await.unwrap(), expected);
        }
        assert!(expiry(&locks, 7).await.unwrap() > Some(SystemTime::now()));
    }
}

/// The advice in `basic-locking.md` for a list of keys whose order can change.
mod list_of_keys {
    use distlock::{LockError, distributed_lock};

    use crate::fixture::*;

    #[distributed_lock(key = "batch:<id>", idempotent = "24h", skip(keys))]
    #[distributed_lock(keys = keys)]
    async fn reserve(id: u64, keys: [&'static str; 2]) -> Result<(), LockError> {
        record("reserve");
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn the_upper_attribute_identifies_the_work() {
        let (_, locks) = start().await;
        for keys in [["stock:1", "stock:2"], ["stock:2", "stock:1"]] {
            locks.scope(reserve(7, keys)).await.unwrap();
        }
        assert_eq!(effects("reserve").len(), 1);
    }
}
