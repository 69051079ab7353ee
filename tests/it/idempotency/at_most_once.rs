//! Tests `at_most_once` the way an application would: with simulated crashes, on Tokio's paused
//! clock.

mod detached;
mod one_call;
mod shapes;
mod stacked;
mod stores;

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distlock::store::Lock;
use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{Lease, LockError, LockEventKind, LockManager, OnLost, distributed_lock, scheduled};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

#[derive(Debug)]
enum PayError {
    Lock(LockError),
    Declined,
    Timeout,
}

impl From<LockError> for PayError {
    fn from(error: LockError) -> PayError {
        PayError::Lock(error)
    }
}

/// A payment provider that takes one second to make a charge.
#[derive(Default)]
struct Provider {
    charges: Mutex<u32>,
}

impl Provider {
    async fn charge(&self) -> Result<u32, PayError> {
        sleep(SECOND).await;
        *self.charges.lock().unwrap() += 1;
        Ok(self.charges())
    }

    async fn find(&self) -> Result<Option<u32>, PayError> {
        tokio::task::yield_now().await;
        Ok(Some(self.charges()).filter(|charges| *charges > 0))
    }

    fn charges(&self) -> u32 {
        *self.charges.lock().unwrap()
    }
}

#[distributed_lock(
    key = "order:<id>", ttl = "5s", wait = wait, idempotent = "24h", skip(provider, wait), on_drop = finish,
    recover = provider.find(), settle = "20s", definite = PayError::Declined,
)]
async fn pay(provider: Arc<Provider>, id: u32, wait: Duration) -> Result<u32, PayError> {
    provider.charge().await
}

async fn start() -> (TestStore, LockManager, Arc<Provider>) {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    (
        store.clone(),
        LockManager::builder().store(store).build().await.unwrap(),
        Arc::default(),
    )
}

#[tokio::test(start_paused = true)]
async fn a_simulated_crash_exposes_a_function_that_charges_twice() {
    #[distributed_lock(key = "order:<id>", idempotent = "24h", skip(provider), on_drop = finish)]
    async fn pay_again(provider: Arc<Provider>, id: u32) -> Result<u32, PayError> {
        provider.charge().await
    }

    let (store, locks, provider) = start().await;
    store.crash(|_| pay_again(provider.clone(), 1)).await;
    assert_eq!(locks.scope(pay_again(provider, 1)).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_charge_made_before_a_crash_is_recovered_immediately() {
    let (store, locks, provider) = start().await;
    store
        .crash(|_| pay(provider.clone(), 1, Duration::ZERO))
        .await;
    assert_eq!(
        locks
            .scope(pay(provider.clone(), 1, Duration::ZERO))
            .await
            .unwrap(),
        1
    );
    assert_eq!(provider.charges(), 1);
}

/// The crash happens before the charge, so `recover` finds nothing.
#[tokio::test(start_paused = true)]
async fn a_retry_after_a_crash_waits_for_the_ttl_plus_the_settle_time() {
    let (store, locks, provider) = start().await;
    let begin = Instant::now();
    timeout(
        SECOND / 2,
        store.crash(|_| pay(provider.clone(), 1, Duration::ZERO)),
    )
    .await
    .unwrap_err();

    let Err(PayError::Lock(early)) = locks.scope(pay(provider.clone(), 1, 10 * SECOND)).await
    else {
        panic!()
    };
    assert!(early.is_transient() && early.http_status() == 503);
    assert!(
        early
            .to_string()
            .ends_with("the work may still take effect, so try again in 15.0s"),
        "{early}"
    );

    assert_eq!(
        locks
            .scope(pay(provider.clone(), 1, 30 * SECOND))
            .await
            .unwrap(),
        1
    );
    assert_eq!(begin.elapsed().as_secs(), 5 + 20 + 1);
}

#[tokio::test(start_paused = true)]
async fn recovering_a_nested_call_waits_for_the_ttl_of_its_outer_call() {
    let (store, locks, provider) = start().await;
    let nested = |locks: LockManager| {
        locks
            .lock("order:1")
            .ttl(60 * SECOND)
            .run(pay(provider.clone(), 1, Duration::ZERO))
    };
    timeout(SECOND / 2, store.crash(nested)).await.unwrap_err();
    let begin = Instant::now();
    locks.scope(pay(provider, 1, DAY)).await.unwrap();
    assert_eq!(begin.elapsed().as_secs(), 60 + 20 + 1);
}

#[tokio::test(start_paused = true)]
async fn a_retry_long_after_a_crash_does_not_wait() {
    let (store, locks, provider) = start().await;
    timeout(
        SECOND / 2,
        store.crash(|_| pay(provider.clone(), 1, Duration::ZERO)),
    )
    .await
    .unwrap_err();
    // Wait until the crashed attempt's deadline (60 s) and the `settle` time (20 s) have passed.
    sleep((60 + 20) * SECOND).await;
    assert_eq!(
        locks.scope(pay(provider, 1, Duration::ZERO)).await.unwrap(),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn a_retry_rewrites_the_at_most_once_marker_if_the_store_loses_it() {
    let (store, locks, provider) = start().await;
    timeout(
        SECOND / 2,
        store.crash(|_| pay(provider.clone(), 1, Duration::ZERO)),
    )
    .await
    .unwrap_err();
    let retry = tokio::spawn(locks.scope(pay(provider.clone(), 1, 10 * SECOND)));
    sleep(7 * SECOND).await;
    assert!(
        locks
            .store()
            .forget(Lock::new("order:1%distlock.mark", "", SECOND))
            .await
            .unwrap()
    );
    assert!(matches!(
        retry.await.unwrap(),
        Err(PayError::Lock(LockError::InDoubt { .. }))
    ));
    assert_eq!(
        (provider.charges(), locks.doubts("").await.unwrap().len()),
        (0, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_cancels_a_retry_that_is_waiting_for_the_settle_time() {
    let (store, locks, provider) = start().await;
    timeout(
        SECOND / 2,
        store.crash(|_| pay(provider.clone(), 1, Duration::ZERO)),
    )
    .await
    .unwrap_err();
    let retry = tokio::spawn(locks.scope(pay(provider, 1, 60 * SECOND)));
    sleep(SECOND).await;
    locks.shutdown(DAY).await;
    assert!(matches!(
        retry.await.unwrap(),
        Err(PayError::Lock(LockError::ShuttingDown))
    ));
}

#[tokio::test(start_paused = true)]
async fn results_and_in_doubt_keys_expire_after_the_idempotent_period() {
    let (store, locks, provider) = start().await;
    locks
        .scope(pay(provider.clone(), 1, Duration::ZERO))
        .await
        .unwrap();
    store
        .crash(|_| pay(provider.clone(), 2, Duration::ZERO))
        .await;
    sleep(DAY.checked_sub(10 * SECOND).unwrap()).await;
    assert_eq!(locks.doubts("").await.unwrap().len(), 1);
    // After a crash, the idempotent period starts only at the attempt's deadline, which is 60 s
    // after the attempt began.
    sleep((10 + 60) * SECOND).await;
    assert_eq!(locks.doubts("").await.unwrap(), []);
    assert_eq!(
        locks.scope(pay(provider, 1, Duration::ZERO)).await.unwrap(),
        3
    );
}

/// The at-most-once marker has to outlive the idempotent period here. Otherwise it would expire
/// before a retry could acquire the lock.
#[tokio::test(start_paused = true)]
async fn a_crash_leaves_the_key_in_doubt_even_with_a_very_short_idempotent_period() {
    let (store, locks, provider) = start().await;
    let pay = |locks: LockManager| {
        locks
            .lock("k")
            .ttl(30 * SECOND)
            .idempotent(SECOND)
            .name("work")
            .at_most_once()
            .run(provider.charge())
    };
    store.crash(pay).await;
    sleep(29 * SECOND).await;
    assert!(matches!(
        pay(locks).await,
        Err(PayError::Lock(LockError::InDoubt { .. }))
    ));
}

#[tokio::test(start_paused = true)]
async fn an_outage_before_the_work_starts_does_not_leave_the_key_in_doubt() {
    let (store, locks, provider) = start().await;
    let call = || {
        locks
            .lock("k")
            .idempotent(DAY)
            .name("work")
            .at_most_once()
            .run(provider.charge())
    };
    let refused = locks.lock("k").run(async {
        // The nested call takes 10 ms to look for a result, and then writes its at-most-once
        // marker. Start the outage after 5 ms, so that the reply to that write is lost.
        store.delay(SECOND / 100);
        let outage = async {
            sleep(SECOND / 200).await;
            store.drop_replies(u32::MAX);
        };
        tokio::join!(call(), outage).0
    });
    let Err(PayError::Lock(error)) = refused.await else {
        panic!()
    };
    assert!(
        error.is_transient() && error.to_string().contains("mark the start of `k`"),
        "{error}"
    );
    store.drop_replies(0);
    sleep(10 * SECOND).await;
    assert_eq!(call().await.unwrap(), 1);
}

async fn decline(locks: &LockManager, work: impl Future<Output = ()>) -> PayError {
    let request = locks
        .lock("k")
        .ttl(9 * SECOND)
        .idempotent(DAY)
        .name("work")
        .at_most_once();
    let declined = async {
        work.await;
        Err::<u32, _>(PayError::Declined)
    };
    request
        .definite(|error| matches!(error, PayError::Declined))
        .run(declined)
        .await
        .unwrap_err()
}

/// The function's error is timed to coincide with the first renewal after 20 s, because that
/// renewal rewrites the at-most-once marker.
#[tokio::test(start_paused = true)]
async fn the_lock_is_released_immediately_if_a_definite_error_races_with_a_renewal() {
    let (store, locks, _) = start().await;
    store.delay(SECOND / 10);
    for tenths in 195..240 {
        assert!(matches!(
            decline(&locks, sleep(tenths * SECOND / 10)).await,
            PayError::Declined
        ));
        assert!(
            !locks
                .store()
                .status(Lock::new("k", "", SECOND))
                .await
                .unwrap()
                .is_held(),
            "after {tenths} tenths"
        );
        sleep(61 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_the_cleanup_after_a_definite_error() {
    let (store, locks, _) = start().await;
    let outage = async {
        sleep(SECOND).await;
        store.fail(4);
    };
    tokio::join!(decline(&locks, outage), async {
        sleep(SECOND / 2).await;
        locks.shutdown(DAY).await;
    });
    let next = LockManager::builder().store(store).build().await.unwrap();
    assert_eq!(next.doubts("").await.unwrap(), []);
    assert!(matches!(decline(&next, async {}).await, PayError::Declined));
}

/// Each retry uses a new lock manager, to simulate a process that has never seen the first
/// attempt's at-most-once marker.
#[tokio::test(start_paused = true)]
async fn retries_from_other_processes_do_not_restart_the_settle_time() {
    let (store, _, provider) = start().await;
    timeout(
        SECOND / 2,
        store.crash(|_| pay(provider.clone(), 1, Duration::ZERO)),
    )
    .await
    .unwrap_err();
    let mut refusals = 0;
    loop {
        let locks = LockManager::builder()
            .store(store.clone())
            .build()
            .await
            .unwrap();
        if locks
            .scope(pay(provider.clone(), 1, Duration::ZERO))
            .await
            .is_ok()
        {
            break;
        }
        refusals += 1;
        sleep(SECOND).await;
    }
    assert_eq!(refusals, 5 + 20);
}

#[tokio::test(start_paused = true)]
async fn forcing_a_key_out_of_doubt_waits_for_one_ttl_after_a_crash() {
    let (store, locks, provider) = start().await;
    store
        .crash(|_| pay(provider.clone(), 1, Duration::ZERO))
        .await;
    let doubt = locks.doubt("order:1").await.unwrap().unwrap();
    let begin = Instant::now();
    assert!(locks.forget_unsettled_doubt(&doubt).await.unwrap());
    assert_eq!(begin.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn forget_doubt_reports_busy_while_a_function_is_still_running_after_losing_its_lock() {
    let (store, locks, _) = start().await;
    let request = locks.lock("k").ttl(5 * SECOND).on_lost(OnLost::Finish);
    let work = async {
        store.lose("k");
        sleep(DAY).await;
        Ok::<_, LockError>(())
    };
    let other = LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap();
    let forgetting = async {
        for _ in 0..3 {
            sleep(100 * SECOND).await;
            let doubt = other.doubt("k").await.unwrap().unwrap();
            assert!(other.forget_doubt(&doubt).await.unwrap_err().is_busy());
        }
    };
    let (finished, ()) = tokio::join!(
        request
            .idempotent(DAY)
            .name("work")
            .at_most_once()
            .run(work),
        forgetting
    );
    finished.unwrap();
}

#[tokio::test(start_paused = true)]
async fn daily_retries_do_not_rerun_the_work_during_the_keep_doubt_period() {
    #[distributed_lock(
        key = "k",
        global,
        ttl = "1s",
        idempotent = "2s",
        skip(provider),
        at_most_once,
        keep_doubt = "365d"
    )]
    async fn pay(provider: &Provider) -> Result<u32, PayError> {
        provider.charge().await?;
        Err(PayError::Timeout)
    }

    let (_, locks, provider) = start().await;
    for _ in 0..360 {
        locks.scope(pay(&provider)).await.unwrap_err();
        sleep(DAY).await;
    }
    assert_eq!(provider.charges(), 1);
    let doubt = locks.doubt("k").await.unwrap().unwrap();
    assert_eq!(
        doubt.error.as_deref(),
        Some("Timeout"),
        "an error without `Display` shows its `Debug`"
    );
}

#[tokio::test(start_paused = true)]
async fn recover_can_see_when_the_attempt_began() {
    #[distributed_lock(key = "k", global, idempotent = "1h", lease = lease, recover = find(&lease), settle = Duration::ZERO)]
    async fn pay() -> Result<(SystemTime, String), LockError> {
        assert_eq!(lease.doubt(), None);
        Err(LockError::NotInstalled)
    }

    #[allow(clippy::unused_async)]
    async fn find(lease: &Lease) -> Result<Option<(SystemTime, String)>, LockError> {
        Ok(lease.doubt().map(|doubt| (doubt.since, doubt.token)))
    }

    let (_, locks, _) = start().await;
    let error = locks.scope(pay()).await.unwrap_err();
    let doubt = locks.doubt("k").await.unwrap().unwrap();
    assert_eq!(doubt.error, Some(error.to_string()));
    sleep(60 * SECOND).await;
    assert_eq!(
        locks.scope(pay()).await.unwrap(),
        (doubt.since, doubt.token)
    );
}

#[tokio::test]
async fn listeners_are_notified_of_each_in_doubt_outcome() {
    let (sender, mut outcomes) = tokio::sync::mpsc::unbounded_channel();
    let builder = LockManager::builder()
        .url("memory://")
        .listener(move |event| {
            if let LockEventKind::InDoubt { outcome, .. } = event.kind {
                sender.send(outcome).unwrap();
            }
        });
    let locks = builder.build().await.unwrap();
    let request = || locks.lock("k").idempotent(DAY).name("work").at_most_once();
    let times_out = || async { Err::<u32, _>(PayError::Timeout) };
    request().run(times_out()).await.unwrap_err();
    request().run(times_out()).await.unwrap_err();
    request()
        .recover(DAY, || async { Ok(None) })
        .run(times_out())
        .await
        .unwrap_err();
    request()
        .recover(Duration::ZERO, || async { Ok(None) })
        .run(times_out())
        .await
        .unwrap_err();
    request()
        .recover(DAY, || async { Err(PayError::Timeout) })
        .run(times_out())
        .await
        .unwrap_err();
    request()
        .recover(DAY, || async { Ok(Some(1)) })
        .run(times_out())
        .await
        .unwrap();
    for expected in [
        "left",
        "refused",
        "settling",
        "reran",
        "left",
        "failed",
        "recovered",
    ] {
        assert_eq!(outcomes.recv().await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn firing_a_job_in_a_test_runs_it_at_its_next_scheduled_time() {
    #[scheduled(key = "report", cron = "0 2 * * *", tz = "UTC")]
    async fn report(runs: Arc<Mutex<u32>>) {
        *runs.lock().unwrap() += 1;
    }

    follow_tokio_clock(UNIX_EPOCH + DAY);
    let (store, runs) = (TestStore::new(), Arc::<Mutex<u32>>::default());
    for day in 1..=2 {
        let status = store.fire("report", report(runs.clone())).await.unwrap();
        assert_eq!(
            status.last_due,
            Some(UNIX_EPOCH + day * DAY + 7_200 * SECOND)
        );
        assert_eq!(*runs.lock().unwrap(), day);
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_lock_uses_virtual_time() {
    let (store, locks, _) = start().await;
    let begin = Instant::now();
    store.refuse(u32::MAX);
    assert!(
        locks
            .lock("k")
            .wait(3_600 * SECOND)
            .acquire()
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(begin.elapsed().as_secs(), 3_600);
}
