//! Tests that an attempt lasts as long as any work that distlock keeps running for it.

use std::sync::{Arc, mpsc};

use distlock::{LockError, LockManager, Recovery, distributed_lock, once};
use tokio::time::{sleep, timeout};

use super::{DAY, PayError, Provider, SECOND, start};

#[once(key = "pay", global, skip(provider), ttl = "2s", max_hold = "3s", recover = provider.find(), settle = "1s", idempotent = "24h")]
async fn pay(provider: Arc<Provider>) -> Result<u32, PayError> {
    debit(provider).await
}

#[distributed_lock(key = "account", global, permits = 5, on_drop = finish)]
async fn debit(provider: Arc<Provider>) -> Result<u32, PayError> {
    sleep(11 * SECOND).await;
    provider.charge().await
}

#[tokio::test(start_paused = true)]
async fn a_retry_waits_for_the_detached_work_of_an_attempt_that_lost_its_lock() {
    let (_, locks, provider) = start().await;
    for _ in 0..100 {
        if locks.scope(pay(provider.clone())).await.is_ok() {
            break;
        }
        sleep(SECOND / 2).await;
    }

    sleep(60 * SECOND).await;
    assert_eq!(provider.charges(), 1);
    assert_eq!(locks.scope(pay(provider)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_is_released_while_its_attempt_continues() {
    let (_, locks, provider) = start().await;
    locks.scope(pay(provider.clone())).await.unwrap_err();
    sleep(SECOND / 100).await;
    assert!(!locks.status("pay").await.unwrap().is_held());

    sleep(3 * SECOND).await;
    let doubt = locks.doubt("pay").await.unwrap().unwrap();
    locks.forget_doubt(&doubt).await.unwrap_err();

    sleep(10 * SECOND).await;
    assert_eq!(provider.charges(), 1);
    assert!(locks.forget_doubt(&doubt).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_moved_attempt_keeps_its_mark_alive_after_the_outer_lock_is_released() {
    #[once(
        key = "pay", global, skip(provider), ttl = "3s", wait = "5m", on_lost = finish,
        recover = provider.find(), settle = "1s",
        idempotent = "24h"
    )]
    async fn pay_slowly(provider: Arc<Provider>) -> Result<u32, PayError> {
        sleep(40 * SECOND).await;
        provider.charge().await
    }

    let (_, locks, provider) = start().await;
    let outer = locks.lock("pay").ttl(3 * SECOND).run(async {
        let mut paying = Box::pin(locks.scope(pay_slowly(provider.clone())));
        timeout(SECOND, &mut paying).await.unwrap_err();
        tokio::spawn(paying);
        Ok::<_, LockError>(())
    });
    outer.await.unwrap();

    locks.scope(pay_slowly(provider.clone())).await.unwrap();
    assert_eq!(provider.charges(), 1);
}

#[rstest::rstest]
#[tokio::test(start_paused = true)]
async fn a_reopened_doubt_lasts_for_keep_doubt(#[values(false, true)] is_other_function: bool) {
    #[once(key = "pay", global, skip(provider), recover = provider.find(), settle = "1s", idempotent = "24h")]
    async fn pay_cents(provider: Arc<Provider>, cents: u32) -> Result<u32, PayError> {
        let _ = cents;
        provider.charge().await.and(Err(PayError::Timeout))
    }

    let (_, locks, provider) = start().await;
    let pay = |cents| locks.scope(pay_cents(provider.clone(), cents));
    pay(500).await.unwrap_err();
    sleep(2 * SECOND).await;

    let doubt = locks.doubt("pay").await.unwrap().unwrap();
    let missed = locks.recover(&doubt, async { Ok::<Option<u32>, LockError>(None) });
    assert!(matches!(missed.await, Ok(Recovery::NotDone)));
    if is_other_function {
        let refund = locks
            .lock("pay")
            .idempotent(DAY)
            .name("refund")
            .at_most_once();
        let refund = refund.recover(SECOND, || provider.find());
        refund.run(provider.charge()).await.unwrap_err();
    } else {
        pay(900).await.unwrap_err();
    }

    sleep(30 * DAY).await;
    assert!(locks.doubt("pay").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn detached_work_passes_a_nested_attempt_on_to_the_work_that_it_detaches() {
    #[once(key = "pay", global, skip(provider), recover = provider.find(), settle = "1s", idempotent = "24h")]
    async fn pay(provider: Arc<Provider>) -> Result<u32, PayError> {
        first(provider).await
    }

    #[distributed_lock(key = "first", global, on_drop = finish)]
    async fn first(provider: Arc<Provider>) -> Result<u32, PayError> {
        let waited = timeout(5 * SECOND, second(provider)).await;
        waited.unwrap_or(Err(PayError::Timeout))
    }

    #[distributed_lock(key = "second", global, on_drop = finish)]
    async fn second(provider: Arc<Provider>) -> Result<u32, PayError> {
        sleep(8 * SECOND).await;
        let waited = timeout(SECOND, debit(provider)).await;
        waited.unwrap_or(Err(PayError::Timeout))
    }

    let (_, locks, provider) = start().await;
    let outer = locks.lock("pay").ttl(2 * SECOND).max_hold(3 * SECOND);
    let paying = outer.run(pay(provider.clone()));
    locks.scope(paying).await.unwrap_err();

    sleep(14 * SECOND).await;
    assert_eq!(provider.charges(), 0);
    assert!(locks.doubt("pay").await.unwrap().unwrap().ended.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_work_on_a_lower_attributes_lease_is_part_of_the_attempt() {
    #[once(key = "pay", global, skip(go_on), release = confirmed, idempotent = "24h")]
    #[distributed_lock(key = "api", global, permits = 5, lease = lease)]
    async fn pay(go_on: mpsc::Receiver<()>) -> Result<u32, PayError> {
        let start = async move { drop(lease.spawn_blocking(move || go_on.recv())) };
        tokio::spawn(start).await.unwrap();
        Err(PayError::Timeout)
    }

    let locks = LockManager::in_memory();
    let (finish, go_on) = mpsc::channel();
    locks.scope(pay(go_on)).await.unwrap_err();
    assert!(locks.status("pay").await.unwrap().is_held());

    finish.send(()).unwrap();
}
