//! Tests `idempotent` on every kind of function signature.

use std::pin::Pin;

use async_trait::async_trait;
use distlock::distributed_lock;
use serde::{Deserialize, Serialize};

use super::*;

/// The result of a payment.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Receipt {
    number: u32,
    cents: Option<i64>,
}

struct Shop {
    locks: LockManager,
    work: Work,
}

impl Shop {
    fn open() -> Shop {
        Shop {
            locks: LockManager::in_memory(),
            work: Work::default(),
        }
    }

    #[distributed_lock(key = "order:<id>", idempotent = "24h", skip(self), fingerprint = cents, manager = self.locks)]
    async fn pay(&self, id: u32, cents: i64) -> Result<Receipt, LockError> {
        Ok(Receipt {
            number: self.work.clone().once_more().await?,
            cents: Some(cents),
        })
    }

    #[distributed_lock(key = "report:<day>", idempotent = DAY, skip(self), manager = self.locks)]
    async fn report(&self, day: u32) -> Result<(), LockError> {
        self.work.clone().once_more().await.map(drop)
    }

    #[distributed_lock(key = "card:<id>", idempotent = "365days", skip(self), or_else = |_| Err("locked"), manager = self.locks)]
    async fn card(&self, id: u32) -> Result<u32, &'static str> {
        match self.work.clone().once_more().await {
            Ok(1) => Err("declined"),
            Ok(times) => Ok(times),
            Err(_) => Err("failed"),
        }
    }

    #[distributed_lock(
        keys = [format!("transfer:{id}"), format!("account:{from}"), format!("account:{to}")],
        idempotent = "24h", mode = write, wait = "10s", retry = 3, manager = self.locks,
        skip(self),
        allow(retry_overrides_wait)
    )]
    async fn transfer(&self, id: u32, from: u32, to: u32) -> Result<u32, LockError> {
        self.work.clone().once_more().await
    }

    #[distributed_lock(key = "boxed:<id>", idempotent = "24h", skip(self), manager = self.locks)]
    fn boxed(&self, id: u32) -> Pin<Box<dyn Future<Output = Result<u32, LockError>> + Send + '_>> {
        Box::pin(self.work.clone().once_more())
    }

    #[distributed_lock(key = "opaque:<id>", idempotent = "24h", skip(self), manager = self.locks)]
    fn opaque(&self, id: u32) -> impl Future<Output = Result<u32, LockError>> {
        self.work.clone().once_more()
    }

    /// Takes two locks. The result is saved under the inner one.
    #[distributed_lock(key = "account:<account>", manager = self.locks)]
    #[distributed_lock(key = "invoice:<id>", idempotent = "24h", skip(self, account), manager = self.locks)]
    async fn invoice(&self, account: u32, id: u32) -> Result<u32, LockError> {
        self.work.clone().once_more().await
    }
}

#[async_trait]
trait Till {
    async fn take(&self, id: u32) -> Result<u32, LockError>;
}

#[async_trait]
impl Till for Shop {
    #[distributed_lock(key = "till:<id>", idempotent = "24h", skip(self), manager = self.locks)]
    async fn take(&self, id: u32) -> Result<u32, LockError> {
        self.work.clone().once_more().await
    }
}

#[tokio::test]
async fn a_result_is_replayed_only_for_a_call_with_the_same_fingerprint() {
    let shop = Shop::open();
    let paid = shop.pay(1, 1200).await.unwrap();
    assert_eq!(
        paid,
        Receipt {
            number: 1,
            cents: Some(1200)
        }
    );
    assert_eq!(shop.pay(1, 1200).await.unwrap(), paid);
    let error = shop.pay(1, 1300).await.unwrap_err();
    assert!(
        matches!(error, LockError::DifferentRequest { .. }),
        "{error}"
    );
    assert_eq!(shop.pay(2, 1300).await.unwrap().number, 2);
}

#[tokio::test]
async fn a_function_that_returns_unit_runs_only_once() {
    let shop = Shop::open();
    for _ in 0..3 {
        shop.report(1).await.unwrap();
    }
    assert_eq!(shop.work.times(), 1);
}

#[tokio::test]
async fn an_error_is_not_saved_even_with_or_else() {
    let shop = Shop::open();
    assert_eq!(shop.card(1).await, Err("declined"));
    assert_eq!((shop.card(1).await, shop.card(1).await), (Ok(2), Ok(2)));
}

#[tokio::test]
async fn the_result_of_a_multi_key_call_is_saved_under_its_first_key() {
    let shop = Shop::open();
    assert_eq!(
        (
            shop.transfer(1, 8, 9).await.unwrap(),
            shop.transfer(1, 8, 9).await.unwrap()
        ),
        (1, 1)
    );
    assert_eq!(shop.transfer(2, 8, 9).await.unwrap(), 2);
    for (from, to) in [(8, 7), (9, 8)] {
        let error = shop.transfer(1, from, to).await.unwrap_err();
        assert!(
            matches!(&error, LockError::DifferentRequest { key, .. } if key == "transfer:1"),
            "{error}"
        );
    }
    assert!(shop.locks.forget("transfer:1").await.unwrap());
    // A transfer's result is replayed even while another caller holds the lock on one of the
    // accounts.
    let _other = shop.locks.lock("account:8").acquire().await.unwrap();
    assert_eq!(soon("the result", shop.transfer(2, 8, 9)).await.unwrap(), 2);
}

#[tokio::test]
async fn results_are_replayed_for_returned_futures_async_traits_and_stacked_locks() {
    let shop = Shop::open();
    assert_eq!(
        (shop.boxed(1).await.unwrap(), shop.boxed(1).await.unwrap()),
        (1, 1)
    );
    assert_eq!(
        (shop.opaque(1).await.unwrap(), shop.opaque(1).await.unwrap()),
        (2, 2)
    );
    assert_eq!(
        (shop.take(1).await.unwrap(), shop.take(1).await.unwrap()),
        (3, 3)
    );
    assert_eq!(
        (
            shop.invoice(5, 1).await.unwrap(),
            shop.invoice(6, 1).await.unwrap()
        ),
        (4, 4)
    );
}

/// Two functions with the same key and return type, whose results could easily be mixed up.
mod same_key {
    use super::*;

    #[distributed_lock(key = "order:<id>", idempotent = "24h")]
    pub(super) async fn ship(id: u32) -> Result<(), LockError> {
        Ok(())
    }

    #[distributed_lock(key = "order:<id>", idempotent = "24h")]
    pub(super) async fn cancel(id: u32) -> Result<(), LockError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_different_function_with_the_same_key_is_rejected() {
    let both = async {
        same_key::ship(1).await.unwrap();
        same_key::cancel(1).await.unwrap_err()
    };
    let error = LockManager::in_memory().scope(both).await;
    assert!(matches!(error, LockError::DifferentRequest { .. }));
    assert!(error.to_string().contains("same_key::ship"), "{error}");
}

#[tokio::test]
async fn a_saved_result_is_replayed_after_an_optional_field_is_added_to_its_type() {
    #[derive(Serialize, Deserialize)]
    struct Before {
        number: u32,
    }
    let locks = LockManager::in_memory();
    locks
        .lock("k")
        .idempotent(DAY)
        .name("work")
        .run(async { Ok::<_, LockError>(Before { number: 7 }) })
        .await
        .unwrap();
    let unused = async { Err::<Receipt, _>(LockError::NotInstalled) };
    assert_eq!(
        locks
            .lock("k")
            .idempotent(DAY)
            .name("work")
            .run(unused)
            .await
            .unwrap(),
        Receipt {
            number: 7,
            cents: None
        }
    );
}
