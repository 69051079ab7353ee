//! Tests that a stack of attributes is one call, with one start and one result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use distlock::store::{Lock, Store};
use distlock::test_util::TestStore;
use distlock::{Lease, LockError, LockManager, distributed_lock, once, track_replay};
use tokio::time::{Instant, sleep};

use super::{PayError, Provider, SECOND, start};

#[once(key = "mail", global, idempotent = "1m", skip(work))]
#[distributed_lock(key = "mailer", global, max_hold = "5s", or_else = |_| Ok(0))]
async fn mail(work: Duration) -> Result<u32, LockError> {
    sleep(work).await;
    Ok(7)
}

#[tokio::test(start_paused = true)]
async fn the_fallback_for_a_busy_lower_lock_is_not_saved() {
    let (_, locks, _) = start().await;
    let mailer = locks.lock("mailer").acquire().await.unwrap();
    assert_eq!(locks.scope(mail(SECOND)).await.unwrap(), 0);

    mailer.release().await.unwrap();
    assert_eq!(locks.scope(mail(SECOND)).await.unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_lower_fallback_leaves_an_interrupted_attempt_in_doubt() {
    let (_, locks, _) = start().await;
    assert_eq!(locks.scope(mail(10 * SECOND)).await.unwrap(), 0);

    let mailer = locks.lock("mailer").wait(SECOND).acquire().await.unwrap();
    assert_eq!(locks.scope(mail(SECOND)).await.unwrap(), 0);
    mailer.release().await.unwrap();

    sleep(120 * SECOND).await;
    let error = locks.scope(mail(SECOND)).await.unwrap_err();
    assert!(matches!(error, LockError::InDoubt { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_function_that_returns_no_value_runs_after_a_lower_fallback() {
    #[once(key = "mail", global, skip(runs), or_else = |_| Ok(()), idempotent = "24h")]
    #[distributed_lock(key = "mailer", global, or_else = |_| Ok(()))]
    async fn notify(runs: Arc<AtomicU32>) -> Result<(), ()> {
        runs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    let (_, locks, _) = start().await;
    let runs = Arc::<AtomicU32>::default();
    let mailer = locks.lock("mailer").acquire().await.unwrap();
    locks.scope(notify(runs.clone())).await.unwrap();
    mailer.release().await.unwrap();

    locks.scope(notify(runs.clone())).await.unwrap();
    locks.scope(notify(runs.clone())).await.unwrap();
    assert_eq!(runs.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn on_lost_finish_does_not_protect_the_wait_for_a_lower_lock() {
    #[distributed_lock(key = "order", max_hold = "1m", on_lost = finish)]
    #[distributed_lock(key = "exports", permits = 1, wait = "5m")]
    async fn export() -> Result<(), LockError> {
        Ok(())
    }

    let (_, locks, _) = start().await;
    let _permit = locks.lock("exports").permits(1).acquire().await.unwrap();
    let began = Instant::now();
    let error = locks.scope(export()).await.unwrap_err();

    assert!(error.is_lost() && began.elapsed() < 61 * SECOND, "{error}");
    assert!(!error.to_string().contains("may have been done"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn min_hold_counts_from_the_start_of_the_function() {
    #[distributed_lock(key = "limit", permits = 1, min_hold = "10s", wait = "1m")]
    #[distributed_lock(key = "account", wait = "1m")]
    async fn send() -> Result<Instant, LockError> {
        Ok(Instant::now())
    }

    let (_, locks, _) = start().await;
    let account = locks.lock("account").acquire().await.unwrap();
    let release = async {
        sleep(15 * SECOND).await;
        drop(account);
    };
    let (first, ()) = tokio::join!(locks.scope(send()), release);

    let second = locks.scope(send()).await.unwrap();
    assert!(second - first.unwrap() >= 10 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn recovery_neither_stalls_nor_exceeds_a_rate_limit() {
    #[once(key = "voucher:<id>", skip(provider, fails), recover = provider.find(), settle = "20s", idempotent = "24h")]
    #[distributed_lock(key = "mail", global, permits = 1, min_hold = "2s", wait = "1m")]
    async fn send(provider: Arc<Provider>, id: u32, fails: bool) -> Result<u32, PayError> {
        let _ = (provider, id);
        if fails { Err(PayError::Timeout) } else { Ok(0) }
    }

    let (_, locks, provider) = start().await;
    let began = Instant::now();
    let end_of = async |id, fails| {
        let sent = locks.scope(send(provider.clone(), id, fails)).await;
        assert_eq!(sent.is_err(), fails);
        began.elapsed()
    };
    end_of(1, true).await;

    let later = async |id, delay| {
        sleep(delay).await;
        end_of(id, false).await
    };
    let (retry, during, rival) = tokio::join!(
        end_of(1, false),
        later(2, 5 * SECOND),
        later(3, 19 * SECOND)
    );
    assert!(during < 6 * SECOND, "{during:?}");
    assert!(retry >= rival + 2 * SECOND, "{retry:?} {rival:?}");
}

#[tokio::test(start_paused = true)]
async fn recover_runs_under_a_lower_exclusive_lock() {
    #[once(key = "order", recover = find(), settle = "1s", idempotent = "24h")]
    #[distributed_lock(key = "account")]
    #[distributed_lock(key = "provider", permits = 1)]
    async fn pay() -> Result<String, LockError> {
        Err(LockError::NotInstalled)
    }
    fn find() -> impl Future<Output = Result<Option<String>, LockError>> {
        distlock::assert_locked!("account");
        std::future::ready(Ok(Lease::current().map(|lease| lease.key().to_owned())))
    }

    let (_, locks, _) = start().await;
    locks.scope(pay()).await.unwrap_err();
    assert_eq!(locks.scope(pay()).await.unwrap(), "provider");
    assert_eq!(locks.doubt("order").await.unwrap(), None);
}

#[once(key = "ship", global, idempotent = "1m", skip(request, fails))]
#[distributed_lock(key = "request:<request>", idempotent = "1h", skip(fails))]
async fn ship(request: u32, fails: bool) -> Result<u32, PayError> {
    if fails {
        Err(PayError::Timeout)
    } else {
        Ok(request)
    }
}

#[tokio::test(start_paused = true)]
async fn a_lower_replay_leaves_another_requests_doubt_alone() {
    let (_, locks, _) = start().await;
    locks.scope(ship(1, false)).await.unwrap();
    sleep(120 * SECOND).await;
    locks.scope(ship(2, true)).await.unwrap_err();

    let (shipped, is_replay) = track_replay(locks.scope(ship(1, false))).await;
    assert_eq!((shipped.unwrap(), is_replay), (1, true));

    sleep(120 * SECOND).await;
    let retry = locks.scope(ship(2, false)).await;
    assert!(matches!(
        retry,
        Err(PayError::Lock(LockError::InDoubt { .. }))
    ));
}

#[tokio::test(start_paused = true)]
async fn a_lower_replay_is_saved_under_an_upper_key_that_is_not_in_doubt() {
    let (_, locks, _) = start().await;
    locks.scope(ship(1, false)).await.unwrap();
    sleep(120 * SECOND).await;

    assert_eq!(locks.scope(ship(1, false)).await.unwrap(), 1);
    assert_eq!(locks.scope(ship(2, false)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_lower_replay_completes_an_attempt_that_crashed_between_its_saves() {
    #[once(key = "ship", global, skip(store, mark), idempotent = "24h")]
    #[distributed_lock(key = "request", global, idempotent = "1h", skip(store, mark))]
    async fn ship(store: &TestStore, mark: &mut Option<String>) -> Result<u32, LockError> {
        *mark = store.result(Lock::new(MARK, "", SECOND)).await.unwrap();
        Ok(7)
    }
    const MARK: &str = "ship%distlock.mark";

    // Undo the upper attribute's save, which also deleted the mark.
    let (store, locks, _) = start().await;
    let mut mark = None;
    locks.scope(ship(&store, &mut mark)).await.unwrap();
    store.forget(Lock::new("ship", "", SECOND)).await.unwrap();
    let (lock, text) = (Lock::new(MARK, "", SECOND), mark.unwrap());
    let restored = store.replace_result(lock, None, &text, 600 * SECOND).await;
    assert_eq!(restored.unwrap(), None);
    assert!(locks.doubt("ship").await.unwrap().is_some());

    assert_eq!(locks.scope(ship(&store, &mut None)).await.unwrap(), 7);
    assert!(locks.status("ship").await.unwrap().result.is_some());
    assert_eq!(store.result(lock).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_rerun_restarts_the_max_hold_of_every_attribute() {
    #[once(key = "order", global, skip(provider, work), recover = provider.find(), settle = "20s", idempotent = "24h")]
    #[distributed_lock(key = "account", global, max_hold = "30s")]
    async fn pay(provider: Arc<Provider>, work: Duration) -> Result<u32, PayError> {
        sleep(work).await;
        provider.charge().await
    }

    let (_, locks, provider) = start().await;
    let pay = |work| locks.scope(pay(provider.clone(), work));
    pay(60 * SECOND).await.unwrap_err();
    sleep(SECOND).await;
    assert_eq!(pay(20 * SECOND).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_lets_recover_make_locked_calls_above_a_limit() {
    #[distributed_lock(key = "ledger", global)]
    async fn look(provider: Arc<Provider>) -> Result<Option<u32>, PayError> {
        provider.find().await
    }

    #[once(
        key = "pay", global, skip(provider), settle = "1s",
        recover = async { sleep(SECOND).await; look(provider.clone()).await },
        idempotent = "24h"
    )]
    #[distributed_lock(key = "api", global, permits = 2)]
    async fn pay(provider: Arc<Provider>) -> Result<u32, PayError> {
        provider.charge().await.and(Err(PayError::Timeout))
    }

    let (_, locks, provider) = start().await;
    locks.scope(pay(provider.clone())).await.unwrap_err();
    sleep(2 * SECOND).await;

    let shutdown = async {
        sleep(SECOND / 2).await;
        locks.shutdown(10 * SECOND).await;
    };
    let (recovered, ()) = tokio::join!(locks.scope(pay(provider.clone())), shutdown);
    assert_eq!(recovered.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_from_recover_uses_the_permit_that_its_attribute_has_waited_for() {
    #[distributed_lock(key = "api", global, permits = 1)]
    async fn look(provider: Arc<Provider>) -> Result<Option<u32>, PayError> {
        provider.find().await
    }

    #[once(key = "pay", global, skip(provider), recover = look(provider.clone()), settle = "1s", idempotent = "24h")]
    #[distributed_lock(key = "api", global, permits = 1, wait = "10s")]
    async fn pay(provider: Arc<Provider>) -> Result<u32, PayError> {
        provider.charge().await.and(Err(PayError::Timeout))
    }

    let (_, locks, provider) = start().await;
    locks.scope(pay(provider.clone())).await.unwrap_err();
    let permit = locks.lock("api").permits(1).acquire().await.unwrap();
    locks.scope(look(provider.clone())).await.unwrap_err();

    let release = async {
        sleep(5 * SECOND).await;
        permit.release().await.unwrap();
    };
    let (recovered, ()) = tokio::join!(locks.scope(pay(provider.clone())), release);
    assert_eq!(recovered.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_running_attempt_cannot_resolve_its_own_key() {
    #[once(key = "pay", global, ttl = "3s", skip(locks), idempotent = "24h")]
    async fn pay(locks: LockManager) -> Result<u32, LockError> {
        let error = locks.resolve("pay", &1).await.unwrap_err();
        assert!(matches!(error, LockError::Busy { .. }), "{error}");

        sleep(600 * SECOND).await;
        Ok(2)
    }

    let (_, locks, _) = start().await;
    assert_eq!(locks.scope(pay(locks.clone())).await.unwrap(), 2);
    assert_eq!(locks.scope(pay(locks.clone())).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_locked_function_can_resolve_the_nested_attempt_that_it_has_dropped() {
    #[distributed_lock(key = "pay", global, idempotent = "1h", at_most_once)]
    async fn pay() -> Result<u32, LockError> {
        sleep(10 * SECOND).await;
        Ok(1)
    }

    let (_, locks, _) = start().await;
    let resolving = locks.lock("pay").run(async {
        tokio::time::timeout(SECOND, pay()).await.unwrap_err();
        sleep(SECOND).await;
        locks.resolve("pay", &2).await
    });
    assert!(locks.scope(resolving).await.unwrap());
    assert_eq!(locks.scope(pay()).await.unwrap(), 2);
}
