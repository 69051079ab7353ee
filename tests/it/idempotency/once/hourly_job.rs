//! Tests an hourly job that recovers orders which are left in doubt because no client retries them.
//! The tests cover several kinds of functions and order IDs.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tracing::Level;

use super::*;
use crate::events;

/// A payment provider that makes the charge, but whose responses never arrive.
#[derive(Default)]
struct Provider(Mutex<BTreeMap<String, u32>>);

impl Provider {
    async fn charge(&self, order: impl ToString) -> Result<String, LockError> {
        *self.0.lock().unwrap().entry(order.to_string()).or_default() += 1;
        std::future::ready(Err(LockError::NotInstalled)).await
    }

    async fn find(&self, order: impl ToString) -> Result<Option<String>, LockError> {
        let order = order.to_string();
        let receipt = (self.charges(&order) > 0).then(|| format!("receipt of {order}"));
        std::future::ready(Ok(receipt)).await
    }

    fn charges(&self, order: &str) -> u32 {
        self.0.lock().unwrap().get(order).copied().unwrap_or(0)
    }
}

/// Defines a `Shop` with a reconciliation job, and with functions that leave their keys in doubt.
macro_rules! shop {
    ($id:ty) => {
        type OrderId = $id;

        struct Shop {
            locks: LockManager,
            provider: Provider,
        }

        impl Shop {
            #[distlock::scheduled(key = "recover", every = "1h", manager = self.locks)]
            async fn recover_payments(&self) -> Result<(), LockError> {
                for doubt in self.locks.doubts("order:").await? {
                    let order = doubt.key_part("order:<order>", "order").unwrap();
                    self.locks.recover(&doubt, self.find_charge(order)).await?;
                }
                Ok(())
            }
        }

        #[async_trait::async_trait]
        trait Pay {
            async fn pay(&self, order: OrderId) -> Result<String, LockError>;
        }

        #[async_trait::async_trait]
        impl Pay for Shop {
            #[once(key = "order:<order>", recover = self.find_charge(order.clone()), settle = "20s", manager = self.locks, idempotent = "24h", skip(self))]
            async fn pay(&self, order: OrderId) -> Result<String, LockError> {
                self.provider.charge(order).await
            }
        }

        impl Shop {
            async fn new() -> Shop {
                Shop {
                    locks: start().await.1,
                    provider: Provider::default(),
                }
            }

            #[once(key = "order:<order>", skip(self, _card), recover = self.find_charge(order.clone()), settle = "20s", manager = self.locks, idempotent = "24h")]
            async fn pay_by<C>(&self, order: OrderId, _card: C) -> Result<String, LockError> {
                self.provider.charge(order).await
            }

            async fn find_charge(&self, order: OrderId) -> Result<Option<String>, LockError> {
                self.provider.find(order).await
            }

            /// Runs the job for two hours, and returns the keys that are still in doubt.
            async fn doubts_after_the_job(&self) -> Vec<String> {
                let job = timeout(DAY / 12, self.recover_payments()).await;
                assert!(job.is_err(), "the job has ended: {job:?}");

                let doubts = self.locks.doubts("order:").await.unwrap();
                doubts.into_iter().map(|doubt| doubt.key).collect()
            }
        }
    };
}

#[allow(
    clippy::clone_on_copy,
    reason = "the same code serves ids that are texts"
)]
mod numbers {
    use super::*;

    shop!(u64);

    #[tokio::test(start_paused = true)]
    async fn the_recovery_job_resolves_in_doubt_calls_to_trait_methods_and_generic_functions() {
        let shop = Shop::new().await;
        shop.pay(1).await.unwrap_err();
        shop.pay_by(2, 0_i32).await.unwrap_err();

        assert_eq!(shop.doubts_after_the_job().await, [""; 0]);
        for key in ["order:1", "order:2"] {
            assert!(shop.locks.status(key).await.unwrap().result.is_some());
        }
        assert_eq!(shop.pay(1).await.unwrap(), "receipt of 1");
        assert_eq!(shop.pay_by(2, 0_i32).await.unwrap(), "receipt of 2");
    }
}

mod texts {
    use super::*;

    shop!(String);

    #[tokio::test(start_paused = true)]
    async fn orders_whose_ids_are_percent_encoded_in_the_key_are_recovered() {
        let shop = Shop::new().await;
        let (first, second) = ("a%3D\n/é+", "0f8fad5b-d9cb");
        shop.pay(first.to_owned()).await.unwrap_err();
        shop.pay_by(second.to_owned(), ()).await.unwrap_err();

        assert_eq!(shop.doubts_after_the_job().await, [""; 0]);
        for order in [first, second] {
            let key = distlock::key!("order:<order>").unwrap();
            assert!(shop.locks.status(key).await.unwrap().result.is_some());
        }
    }

    /// The test simulates a job with a bug: it looks up the charge by the whole key instead of the
    /// order ID.
    #[tokio::test(start_paused = true)]
    async fn a_recovery_job_that_misses_a_charge_causes_a_warning_but_no_double_charge() {
        events::capture_logs();
        let shop = Shop::new().await;
        shop.pay("4712".to_owned()).await.unwrap_err();
        sleep(60 * SECOND).await;

        let doubt = shop.locks.doubt("order:4712").await.unwrap().unwrap();
        let lookup = shop.find_charge(doubt.key.clone());
        let outcome = shop.locks.recover(&doubt, lookup).await.unwrap();
        assert_eq!(outcome, distlock::Recovery::NotDone);

        // The at-most-once marker is kept for one day, just as a result would be.
        sleep(DAY.saturating_sub(SECOND)).await;
        let receipt = shop.pay("4712".to_owned()).await.unwrap();
        assert_eq!(receipt, "receipt of 4712");
        assert_eq!(shop.provider.charges("4712"), 1);

        let warnings = events::logs_containing(Level::WARN, "order:4712").concat();
        for expected in [
            "found no result after the `settle` time",
            "`LockManager::recover` missed",
        ] {
            assert!(warnings.contains(expected), "{warnings}");
        }
    }
}

#[once(key = "order:<order>", skip(locks, provider), recover = provider.find(order), settle = "20s", manager = locks, idempotent = "24h")]
async fn pay_amount(
    locks: &LockManager,
    provider: &Provider,
    order: u64,
    cents: u64,
) -> Result<String, LockError> {
    provider.charge(order).await
}

#[tokio::test(start_paused = true)]
async fn a_retry_with_another_amount_is_rejected_even_if_recovery_found_no_charge() {
    let (locks, provider) = (start().await.1, Provider::default());
    let pay = |cents| pay_amount(&locks, &provider, 4, cents);
    pay(500).await.unwrap_err();
    sleep(60 * SECOND).await;

    let doubt = locks.doubt("order:4").await.unwrap().unwrap();
    let missed = locks.recover(&doubt, provider.find(5)).await.unwrap();
    assert_eq!(missed, distlock::Recovery::NotDone);

    let refusal = pay(9_000).await.unwrap_err();
    assert!(matches!(refusal, LockError::DifferentRequest { .. }));
    assert!(refusal.to_string().contains("`cents`"), "{refusal}");

    let reopened = locks.doubt("order:4").await.unwrap().unwrap();
    assert_eq!((reopened.since, reopened.error), (doubt.since, doubt.error));

    assert_eq!(pay(500).await.unwrap(), "receipt of 4");
    assert_eq!(provider.charges("4"), 1);
}
