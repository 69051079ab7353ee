//! Tests the recipes for saved results, except for those that are part of `examples/service`.

/// Tests the payment recipe and its reconciliation job, for a provider that can search for charges
/// but has no idempotency keys.
mod searchable_payments {
    use distlock::test_util::TestStore;
    use distlock::{LockError, LockManager};

    use crate::fixture::*;
    use crate::payments::errors::PayError;

    sample!("if-your-provider-has-no-idempotency-keys-1");
    sample!("reconcile-interrupted-payments-1");

    /// An order for which the provider's search fails once the order has been charged.
    const UNSEARCHABLE: u64 = 1;

    /// A card that the provider takes 15 s to charge.
    const SLOW: &str = "slow";

    mod shop {
        use super::{PayError, SLOW, UNSEARCHABLE, effects, record, seconds};

        pub(super) async fn check_order(_order: u64, cents: i64) -> Result<(), PayError> {
            (cents > 0).then_some(()).ok_or(PayError::NotSent)
        }

        pub(super) async fn charge(order: u64, cents: i64, card: &str) -> Result<String, PayError> {
            if card == "declined" {
                return Err(PayError::Declined);
            }
            let receipt = format!("charge {order}: {cents}");
            record(&receipt);
            seconds(if card == SLOW { 15 } else { 1 }).await;
            Ok(receipt)
        }

        pub(super) async fn find_charge(order: u64) -> Result<Option<String>, PayError> {
            tokio::task::yield_now().await;
            let receipt = effects(&format!("charge {order}:")).pop();
            if order == UNSEARCHABLE && receipt.is_some() {
                return Err(PayError::NotSent);
            }
            Ok(receipt)
        }
    }

    async fn pay_order(order: u64) -> Result<String, PayError> {
        pay(order, 1200, "visa".to_owned()).await
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_is_charged_once_no_matter_where_the_first_attempt_crashes() {
        start().await;
        let mut order = 100;
        distlock::test_util::crash_at_each_await(async |store| {
            order += 1;
            store.crash(|_| pay_order(order)).await;

            let locks = LockManager::builder().store(store).build().await.unwrap();
            let receipt = locks.scope(pay_order(order)).await.unwrap();
            assert_eq!(effects(&format!("charge {order}:")), [receipt]);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_decline_or_failed_lookup_does_not_leave_the_key_in_doubt() {
        let (_, locks) = start().await;
        let declined = locks.scope(pay(42, 1200, "declined".to_owned())).await;
        assert!(matches!(declined, Err(PayError::Declined)));

        record(format!("charge {UNSEARCHABLE}: 1200"));
        let failed = locks.scope(pay_order(UNSEARCHABLE)).await;
        assert!(matches!(failed, Err(PayError::NotSent)));
        assert_eq!(locks.doubts("order:").await.unwrap(), []);
    }

    /// Starts 20 slow payments half a second apart, and takes the store down for 8 s. Returns how
    /// many of them fail.
    async fn failures_during_an_outage(store: &TestStore, locks: &LockManager) -> usize {
        let mut payments = tokio::task::JoinSet::new();
        for order in 100..120 {
            payments.spawn(locks.scope(pay(order, 1200, SLOW.to_owned())));
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }

        store.fail(u32::MAX);
        seconds(8).await;
        store.fail(0);

        let outcomes = payments.join_all().await;
        outcomes.iter().filter(|outcome| outcome.is_err()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_outage_interrupts_no_payment_with_the_default_ttl() {
        let (store, _) = start().await;
        let locks = LockManager::builder().store(store.clone());
        let locks = locks.build().await.unwrap();
        assert_eq!(failures_during_an_outage(&store, &locks).await, 0);

        seconds(30).await;
        assert_eq!(locks.doubts("order:").await.unwrap(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn flawed_short_ttl_on_the_lock_manager_interrupts_payments() {
        let (store, locks) = start().await;
        let failures = failures_during_an_outage(&store, &locks).await;
        println!("{failures} of 20 payments were interrupted");
        assert!(failures > 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_job_recovers_other_payments_when_one_fails() {
        let (store, locks) = start().await;
        for order in [UNSEARCHABLE, 42] {
            store.crash(|_| pay_order(order)).await;
        }

        let job = reconcile(locks.clone());
        store.fire("reconcile", job).await.unwrap();
        assert!(locks.doubt("order:1").await.unwrap().is_some());
        assert!(locks.status("order:42").await.unwrap().result.is_some());
        assert_eq!(effects("charge").len(), 2);
    }

    #[distlock::once(key = "order:<order>:refund", idempotent = "24h")]
    async fn refund(order: u64) -> Result<(), LockError> {
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn an_unrecognized_key_is_logged_and_stays_in_doubt() {
        let (store, locks) = start().await;
        record_log();
        store.crash(|_| refund(4)).await;

        // Wait a day, so that the refund's key is old enough for the job to process. If the job
        // mistook the key for a payment, it would find no charge and wrongly clear the key.
        seconds(86_400).await;
        let job = reconcile(locks.clone());
        store.fire("reconcile", job).await.unwrap();
        assert!(locks.doubt("order:4:refund").await.unwrap().is_some());
        assert_eq!(logged("WARN", r#"doubt.key="order:4:refund""#), 1);
    }
}

/// Tests the advice in `reservations.md` for a list of keys whose order can change.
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
    async fn a_retry_with_reordered_keys_does_not_repeat_the_work() {
        let (_, locks) = start().await;
        for keys in [["stock:1", "stock:2"], ["stock:2", "stock:1"]] {
            locks.scope(reserve(7, keys)).await.unwrap();
        }
        assert_eq!(effects("reserve").len(), 1);
    }
}
