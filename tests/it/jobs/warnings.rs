//! Tests that an instance of a service warns if it skips scheduled runs under load, or if the store
//! has lost a job's state.

use tokio::time::sleep;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a lock manager on virtual time. The clock starts one second past the hour.
async fn replica(store: &TestStore) -> LockManager {
    events::capture_logs();
    follow_tokio_clock(UNIX_EPOCH + Duration::from_secs(1_798_761_601));
    LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap()
}

fn start_job(locks: &LockManager, key: &str) {
    let work = |_| async { Ok::<_, LockError>(()) };
    let schedule = Schedule::every(5 * SECOND).start_within(SECOND);
    tokio::spawn(locks.lock(key).schedule(schedule, work));
}

fn has_warned(key: &str, text: &str) -> bool {
    events::logs_containing(Level::WARN, key)
        .concat()
        .contains(text)
}

#[tokio::test(start_paused = true)]
async fn an_instance_warns_when_more_jobs_are_due_than_it_can_start() {
    let store = TestStore::new();
    let locks = replica(&store).await;
    store.delay(SECOND);
    for number in 0..150 {
        start_job(&locks, &format!("job:crowded:{number}"));
    }

    let warning = async {
        while !has_warned("job:crowded", "more jobs are due") {
            sleep(SECOND).await;
        }
    };
    tokio::time::timeout(120 * SECOND, warning).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_instance_warns_when_it_restores_lost_job_state() {
    let locks = replica(&TestStore::new()).await;
    start_job(&locks, "job:restored");
    sleep(7 * SECOND).await;
    assert!(!has_warned(
        "job:restored",
        "lost some or all of the job's state"
    ));

    let state = distlock::store::Lock::new("job:restored@status", "", SECOND);
    assert!(locks.store().forget(state).await.unwrap());
    sleep(5 * SECOND).await;
    assert!(has_warned(
        "job:restored",
        "lost some or all of the job's state"
    ));
}
