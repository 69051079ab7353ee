//! Tests how the scheduler calls a job's function, and when it drops the function's future.

use std::cell::{Cell, OnceCell};
use std::future::{pending, ready};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distlock::__private::lock_token;
use distlock::JobOutcome::{Failed, Succeeded};
use distlock::test_util::{TestStore, follow_tokio_clock, held_keys};
use distlock::{JobRun, Lease, LockError, LockManager, OnLost, Schedule};
use futures_util::FutureExt;
use harness::eventually::soon;
use rstest::rstest;
use tokio::sync::Notify;

use crate::calls::GATE_TTL;
use crate::fixture::LONG;

fn every_second() -> Schedule {
    Schedule::every(Duration::from_secs(1)).start_within(LONG)
}

async fn manager(store: &TestStore) -> LockManager {
    let builder = LockManager::builder().store(store.clone());
    builder.build().await.unwrap()
}

/// Returns the key of the per-run lock. The instance of the service that acquires this lock
/// executes the run.
fn outer_key(run: &JobRun) -> String {
    let due = run.due.duration_since(UNIX_EPOCH).unwrap();
    format!("job@{}", due.as_secs())
}

#[tokio::test(start_paused = true)]
async fn a_job_function_may_borrow_and_does_not_have_to_be_send() {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let (locks, runs) = (manager(&store).await, Rc::new(Cell::new(0)));

    let job = locks.lock("job").schedule(every_second(), |_| async {
        let runs = runs.clone();
        tokio::task::yield_now().await;
        runs.set(runs.get() + 1);
        Ok::<_, LockError>(())
    });
    store.fire("job", job).await.unwrap();
    assert_eq!(runs.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_job_function_runs_under_the_jobs_lease_and_can_reenter_the_lock() {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let locks = &manager(&store).await;

    let job = locks
        .lock("job")
        .schedule(every_second(), |run| async move {
            tokio::task::yield_now().await;
            assert_eq!(
                lock_token(&Lease::current().unwrap()),
                lock_token(&run.lease)
            );
            assert_eq!(held_keys(), [outer_key(&run), "job".to_owned()]);
            locks.lock("job").run(ready(Ok::<_, LockError>(()))).await
        });
    assert_eq!(store.fire("job", job).await.unwrap().last_error, None);
}

#[tokio::test(start_paused = true)]
async fn a_panic_fails_only_its_own_run() {
    follow_tokio_clock(SystemTime::now());
    let locks = &manager(&TestStore::new()).await;

    let mut runs = 0;
    let job = locks.lock("job").schedule(every_second(), |_| {
        runs += 1;
        assert!(runs != 1, "in the closure");
        async move {
            tokio::task::yield_now().await;
            assert!(runs != 2, "in the future");
            locks.stop_job("job").await;
            Ok::<_, LockError>(())
        }
    });
    job.await.unwrap();

    let status = locks.job_status("job").await.unwrap().unwrap();
    let outcomes: Vec<_> = status.history.iter().map(|run| run.outcome).collect();
    assert_eq!(outcomes, [Succeeded, Failed, Failed], "newest first");
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cancellation {
    MaxHold(OnLost),
    OuterLockLost,
    Shutdown,
    JobDropped,
}

/// Runs a closure when it is dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Also checks that the run's future is dropped before the failure is recorded.
#[rstest]
#[case(Cancellation::MaxHold(OnLost::Cancel))]
#[case(Cancellation::MaxHold(OnLost::Finish))]
#[case(Cancellation::OuterLockLost)]
#[case(Cancellation::Shutdown)]
#[case(Cancellation::JobDropped)]
#[tokio::test]
async fn a_cancelled_run_is_dropped_before_its_lock_is_released(
    #[case] cancellation: Cancellation,
) {
    let store = &TestStore::new();
    let (locks, observer) = (manager(store).await, manager(store).await);
    let (started, dropped, seen) = (&Notify::new(), &Notify::new(), OnceCell::new());

    // Make the destructor slow, so that the test would notice if the watchdog released the lock too
    // early.
    let destructor = || {
        thread::sleep(Duration::from_millis(200));
        let lock = observer.status("job").now_or_never().unwrap().unwrap();
        let job = observer.job_status("job").now_or_never().unwrap().unwrap();
        let has_failed = job.unwrap().history.iter().any(|run| run.outcome == Failed);

        // Record only the first drop. Another run may start before the test ends, and that run is
        // also dropped.
        seen.get_or_init(|| (lock.holders.len(), has_failed));
        dropped.notify_one();
    };
    let request = match cancellation {
        Cancellation::MaxHold(on_lost) => {
            let request = locks.lock("job").ttl(LONG).on_lost(on_lost);
            request.max_hold(GATE_TTL)
        }
        Cancellation::OuterLockLost => locks.lock("job").ttl(GATE_TTL),
        Cancellation::Shutdown | Cancellation::JobDropped => locks.lock("job").ttl(LONG),
    };
    let job = request.schedule(every_second(), |run| async move {
        let _destructor = OnDrop(destructor);
        if cancellation == Cancellation::OuterLockLost {
            assert!(store.lose(&outer_key(&run)));
        }
        started.notify_one();
        pending::<Result<(), LockError>>().await
    });

    let cancel = async {
        started.notified().await;
        match cancellation {
            Cancellation::JobDropped => {}
            Cancellation::Shutdown => locks.shutdown(Duration::ZERO).await,
            Cancellation::MaxHold(_) | Cancellation::OuterLockLost => dropped.notified().await,
        }
    };
    let first_run = async {
        tokio::select! {
            biased;
            () = cancel => {}
            ended = job => ended.unwrap(),
        }
    };
    soon("the run is cancelled", first_run).await;
    assert_eq!(seen.get(), Some(&(1, false)), "(holders, has_failed)");
}

#[tokio::test]
async fn a_job_run_is_recorded_as_successful_if_it_returns_right_after_losing_its_lock() {
    let store = &TestStore::new();
    let locks = &manager(store).await;

    let request = locks.lock("job").ttl(GATE_TTL);
    let job = request.schedule(every_second(), |run| async move {
        locks.stop_job("job").await;

        // Wait for the lost lock to be noticed by blocking the thread instead of awaiting, so that
        // the scheduler can't cancel the run.
        assert!(store.lose(&outer_key(&run)));
        while held_keys().contains(&outer_key(&run)) {
            thread::sleep(Duration::from_millis(10));
        }
        Ok::<_, LockError>(())
    });
    soon("the job stops", job).await.unwrap();

    let status = locks.job_status("job").await.unwrap().unwrap();
    let outcomes: Vec<_> = status.history.iter().map(|run| run.outcome).collect();
    assert!(outcomes.contains(&Succeeded), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_job_with_on_lost_finish_can_save_a_checkpoint_when_it_reaches_max_hold() {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let (locks, checkpoints) = (manager(&store).await, &Cell::new(0));

    let request = locks.lock("job").max_hold(LONG).on_lost(OnLost::Finish);
    let job = request.schedule(Schedule::every(100 * LONG), |run| async move {
        run.lease.lost().await;
        checkpoints.set(checkpoints.get() + 1);
        Ok::<_, LockError>(())
    });

    let status = store.fire("job", job).await.unwrap();
    assert_eq!((checkpoints.get(), status.last_error), (1, None));
}
