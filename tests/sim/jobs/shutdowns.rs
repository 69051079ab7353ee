//! Tests that a run is interrupted if its code has been told to stop, and only then.

use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::join;

use super::traps::hourly;
use super::*;
use crate::sim::{facade, here};
use crate::{Lease, LockRequest, OnLost};

/// The run starts at minute 60, and its replica begins to shut down a minute later.
const SHUTDOWN: Duration = Duration::from_mins(61);
const GRACE: Duration = Duration::from_secs(20);

const REPEATED: &[JobOutcome] = &[Interrupted, Succeeded];

/// Runs `work` as an hourly job that returns `Ok`, and shuts down its replica in the meantime.
/// Another replica stands by. Returns the outcomes in the job's history.
fn outcomes<F: Future + Send + 'static>(work: fn(LockManager, Lease) -> F) -> Vec<JobOutcome> {
    run(0, async || {
        let world = World::new();
        let first = world.schedule(|job| job, work).await;

        until(SHUTDOWN).await;
        first.shut_down(GRACE).await;
        world.final_outcomes().await
    })
}

impl World {
    /// Returns a replica that has started a run with `work`. Another replica stands by.
    async fn schedule<F: Future + Send + 'static>(
        &self,
        options: fn(LockRequest) -> LockRequest,
        work: fn(LockManager, Lease) -> F,
    ) -> Replica {
        until(59 * MINUTE).await;
        let first = self.process(0, 0).await;
        let locks = first.locks.clone();

        let job = options(locks.lock("job")).schedule(hourly(), move |run| {
            let locks = locks.clone();
            async move {
                locks.scope(work(locks.clone(), run.lease)).await;
                Ok::<_, LockError>(())
            }
        });
        first.process.spawn(job);

        until(HOUR + SECOND).await;
        self.join(1, hourly(), SECOND).await;
        first
    }

    /// Also checks that no key is in doubt, and that the job has needed only one attempt.
    async fn final_outcomes(&self) -> Vec<JobOutcome> {
        until(65 * MINUTE).await;

        // The simulated network can't list keys, so read them next to the store.
        let builder = LockManager::builder().store(self.server.locks.clone());
        let list = async { builder.build().await?.doubts("").await };
        let doubts = self.server.process.spawn(list).await.unwrap();
        assert_eq!(doubts.unwrap().len(), 0, "a key is in doubt");

        let history = self.status().await.history;
        assert!(history.iter().all(|run| run.attempt == 1));
        history.iter().rev().map(|run| run.outcome).collect()
    }
}

async fn poll_until_stopping(lease: Lease) {
    while !lease.is_stopping() {
        sleep(SECOND).await;
    }
}

/// Runs `work` with the lease of a call that locks `key`.
async fn with_lock<F: Future>(locks: &LockManager, key: &str, work: impl FnOnce(Lease) -> F) {
    let locked = async {
        work(Lease::current().unwrap()).await;
        Ok::<_, LockError>(())
    };
    locks.lock(key).run(locked).await.unwrap();
}

async fn in_task(lease: Lease) {
    here().spawn(poll_until_stopping(lease)).await.unwrap();
}

#[distlock::once(key = "pay:<item>", idempotent = "1h", crate = facade)]
async fn pay(item: u32) -> Result<(), LockError> {
    sleep(3 * SECOND).await;
    Ok(())
}

#[test]
fn a_run_that_checks_its_lease_is_repeated() {
    assert_eq!(outcomes(|_, lease| poll_until_stopping(lease)), REPEATED);
    assert_eq!(
        outcomes(|_, lease| async move { lease.stopping().await }),
        REPEATED
    );
    assert_eq!(outcomes(|_, lease| in_task(lease)), REPEATED);
}

#[test]
fn a_run_that_checks_the_lease_of_a_nested_call_is_repeated() {
    let reentered = outcomes(|locks, _| async move { with_lock(&locks, "job", in_task).await });
    assert_eq!(reentered, REPEATED);

    let other_key = outcomes(|locks, _| async move { with_lock(&locks, "other", in_task).await });
    assert_eq!(other_key, REPEATED);
}

#[test]
fn a_run_that_checks_a_lease_of_another_task_is_repeated() {
    let outcomes = outcomes(|locks, _| async move {
        let guard = here().spawn(async move { locks.lock("other").acquire().await });
        let guard = guard.await.unwrap().unwrap();
        guard.lease().stopping().await;
    });
    assert_eq!(outcomes, REPEATED);
}

#[test]
fn a_run_that_ignores_the_error_of_a_shutdown_is_repeated() {
    assert_eq!(
        outcomes(|locks, _| async move { locks.sleep(HOUR).await }),
        REPEATED
    );

    let pinging = outcomes(|locks, _| async move {
        until(SHUTDOWN + SECOND).await;
        locks.ping().await
    });
    assert_eq!(pinging, REPEATED);

    let leading = outcomes(|locks, _| async move {
        until(SHUTDOWN + SECOND).await;
        locks.lock("leader").lead(|_| pending::<()>()).await
    });
    assert_eq!(leading, REPEATED);
}

#[test]
fn a_run_that_is_not_told_to_stop_succeeds() {
    let outcomes = outcomes(|locks, lease| async move {
        // A lease that stops for its own reasons says nothing about the run.
        let guard = locks.lock("released").acquire().await.unwrap();
        let released = guard.lease().clone();
        drop(guard);
        assert!(released.is_stopping() && !lease.is_stopping());

        // Neither does it matter what other work finds out.
        here().spawn(locks.lock("leader").lead(poll_until_stopping));

        until(SHUTDOWN + GRACE / 4).await;
        pay(0).await.unwrap();
        until(SHUTDOWN + GRACE * 3 / 4).await;
        with_lock(&locks, "plain", |_| sleep(SECOND)).await;
    });
    assert_eq!(outcomes, [Succeeded]);
}

#[test]
fn a_batch_that_ignores_errors_is_repeated_and_leaves_no_item_in_doubt() {
    let outcomes = outcomes(|_, _| async move {
        for item in 0..100 {
            let _ = pay(item).await;
        }
    });
    assert_eq!(outcomes, REPEATED);
}

#[test]
fn a_call_that_acquires_its_lock_late_does_not_start() {
    static STARTS: AtomicU32 = AtomicU32::new(0);

    #[distlock::once(key = "slow", idempotent = "1h", crate = facade)]
    async fn slow() -> Result<(), LockError> {
        STARTS.fetch_add(1, Ordering::Relaxed);
        pending().await
    }

    let outcomes = outcomes(|locks, _| async move {
        let holder = here().spawn(async move {
            with_lock(&locks, "slow", |_| until(SHUTDOWN + GRACE * 3 / 4)).await;
        });
        sleep(SECOND).await;
        join(holder, slow()).await
    });
    assert_eq!(outcomes, REPEATED);
    assert_eq!(STARTS.load(Ordering::Relaxed), 0);
}

#[test]
fn a_late_call_inside_another_locked_function_is_not_refused() {
    let outcomes = outcomes(|locks, _| async move {
        until(SHUTDOWN + GRACE * 3 / 4).await;
        with_lock(&locks, "order", |_| async { pay(0).await.unwrap() }).await;
    });
    assert_eq!(outcomes, [Succeeded]);
}

#[test]
fn a_run_that_stops_because_its_lock_is_lost_is_repeated() {
    run(0, async || {
        let world = World::new();
        let finishing = |job: LockRequest| job.on_lost(OnLost::Finish);
        world
            .schedule(finishing, |_, lease| poll_until_stopping(lease))
            .await;

        let revoke = async |locks: LockManager| locks.revoke("job").await;
        world.operate(revoke).await.unwrap();

        // If the first replica repeats the run, that run is still in progress.
        assert_eq!(world.final_outcomes().await[0], Interrupted);
    });
}

#[test]
fn a_run_that_stops_because_of_max_hold_fails() {
    run(0, async || {
        let world = World::new();
        let limited = |job: LockRequest| job.max_hold(MINUTE).on_lost(OnLost::Finish);
        world
            .schedule(limited, |_, lease| async move { lease.stopping().await })
            .await;
        assert_eq!(world.final_outcomes().await, [Failed]);
    });
}
