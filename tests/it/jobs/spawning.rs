//! Tests for `LockManager::spawn_job`.

use distlock::{Lease, LockError, LockManager, scheduled};
use harness::eventually::soon;

#[scheduled(key = "spawned:<tenant>", every = "1h")]
async fn report(tenant: u64) -> Result<(), LockError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_job_finds_a_job_that_was_just_spawned() {
    let locks = LockManager::in_memory();
    for tenant in 0..300 {
        let job = locks.spawn_job(report(tenant));
        assert!(
            locks.stop_job(format!("spawned:{tenant}")).await,
            "{tenant}"
        );
        soon("the job ends", job).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn stop_job_does_not_hang_on_a_spawned_task_that_was_aborted_or_never_finishes() {
    let locks = LockManager::in_memory();
    locks.spawn_job(report(1)).abort();
    locks.spawn_job(std::future::pending::<()>());
    assert!(!soon("the stop returns", locks.stop_job("spawned:1")).await);
}

#[tokio::test]
async fn a_spawned_job_does_not_inherit_the_callers_lock() {
    let locks = LockManager::in_memory();
    let locked = locks.lock("sign-up").run(async {
        let job = locks.spawn_job(async { Lease::current().is_some() });
        Ok::<_, LockError>(job.await.unwrap())
    });
    assert!(!locked.await.unwrap());
}
