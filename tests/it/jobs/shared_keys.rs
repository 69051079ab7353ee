//! Tests the warning that is logged when two programs use the same job key. The tests run on
//! virtual time.

use tokio::time::sleep;

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

#[scheduled(key = key, every = "1m")]
async fn clean_invoices(key: &'static str) -> Result<(), LockError> {
    Ok(())
}

#[scheduled(key = key, every = "1m")]
async fn clean_carts(key: &'static str) -> Result<(), LockError> {
    Ok(())
}

/// Returns `N` lock managers, which simulate processes that share a store.
fn processes<const N: usize>() -> [LockManager; N] {
    events::capture_logs();
    follow_tokio_clock(UNIX_EPOCH + 500_000 * HOUR + Duration::from_secs(30));

    let store = TestStore::new();
    [(); N].map(|()| {
        LockManager::builder()
            .store(store.clone())
            .build_lazy()
            .unwrap()
    })
}

/// Lets the jobs run for an hour, and returns all warnings about `key`.
async fn warnings(key: &str) -> Vec<String> {
    sleep(HOUR).await;
    events::logs_containing(Level::WARN, key)
}

#[tokio::test(start_paused = true)]
async fn programs_that_share_a_job_key_each_warn_once_and_keep_running() {
    let [billing, shop] = processes();
    let jobs = ["shared-job:1", "shared-job:2"].map(|key| {
        [
            billing.spawn_job(clean_invoices(key)),
            shop.spawn_job(clean_carts(key)),
        ]
    });

    let warnings = warnings("shared-job:").await;
    assert_eq!(warnings.len(), 2, "{warnings:#?}");
    for expected in ["clean_invoices", "clean_carts", "`prefix`"] {
        assert!(
            warnings.iter().all(|text| text.contains(expected)),
            "{warnings:#?}"
        );
    }
    assert!(jobs.iter().flatten().all(|job| !job.is_finished()));
}

/// The restarted program (`shop`) was the last one to register the job, but it must still warn,
/// because `billing` has run the job since then.
#[tokio::test(start_paused = true)]
async fn a_program_that_shares_a_job_key_warns_again_after_a_restart() {
    let [billing, shop, restarted] = processes();
    billing.spawn_job(clean_invoices("restarted-job"));
    shop.spawn_job(clean_carts("restarted-job"));
    sleep(HOUR).await;
    shop.shutdown(HOUR).await;
    assert_eq!(warnings("restarted-job").await.len(), 2);

    restarted.spawn_job(clean_carts("restarted-job"));
    assert_eq!(warnings("restarted-job").await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn using_different_type_arguments_for_the_same_job_does_not_warn() {
    fn start<T: 'static>(locks: &LockManager, _client: T) {
        let work = |_| async { Ok::<_, LockError>(()) };
        locks.spawn_job(
            locks
                .lock("replicated-job")
                .schedule(Schedule::every(HOUR / 60), work),
        );
    }

    let [first, second, third] = processes();
    start(&first, 0_u8);
    start(&second, 0_u8);
    start(&third, "text");
    assert_eq!(warnings("replicated-job").await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn moving_a_job_to_another_function_logs_only_one_warning() {
    let [old, new, later] = processes();
    old.spawn_job(clean_invoices("moved-job"));
    sleep(HOUR).await;
    old.shutdown(HOUR).await;

    new.spawn_job(clean_carts("moved-job"));
    later.spawn_job(clean_carts("moved-job"));
    assert_eq!(warnings("moved-job").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn reusing_the_key_of_a_stopped_or_removed_job_does_not_warn() {
    let [billing, shop] = processes();
    billing.spawn_job(clean_carts("replaced-job"));
    sleep(HOUR).await;

    billing.stop_job("replaced-job").await;
    billing.spawn_job(clean_invoices("replaced-job"));
    sleep(HOUR).await;

    billing.stop_job("replaced-job").await;
    billing.remove_job("replaced-job").await.unwrap();
    shop.spawn_job(clean_carts("replaced-job"));
    assert_eq!(warnings("replaced-job").await, [""; 0]);
}
