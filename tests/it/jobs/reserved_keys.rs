//! Tests that distlock rejects keys that would collide with its internal records, and accepts all
//! other keys. This matters because keys are often built from user input.

use std::sync::atomic::{AtomicUsize, Ordering};

use distlock::JobProblem;
use distlock::store::{
    Acquired, Answer, Boxed, Lock, Released, Renewed, Store, StoreError, Unsupported,
};

use super::*;

const HOURLY: Duration = Duration::from_secs(3_600);

fn done() -> impl Future<Output = Result<(), LockError>> {
    std::future::ready(Ok(()))
}

async fn schedule(locks: LockManager, key: &str) -> Result<(), LockError> {
    let schedule = Schedule::every(HOURLY);
    locks.lock(key).schedule(schedule, |_| done()).await
}

/// Returns a lock manager that runs the jobs with these keys, on virtual time.
async fn with_jobs(keys: &[&'static str]) -> LockManager {
    follow_tokio_clock(UNIX_EPOCH + Duration::from_secs(1_798_761_601));
    let locks = LockManager::in_memory();
    for key in keys {
        tokio::spawn(schedule(locks.clone(), key));
        tokio::time::sleep(LONG).await;
    }
    locks
}

/// Makes an at-most-once call that returns `receipt`. If `receipt` is `None`, the call fails and
/// leaves its key in doubt.
async fn pay(locks: &LockManager, key: &str, receipt: Option<u32>) -> Result<u32, LockError> {
    let request = locks
        .lock(key)
        .idempotent(10 * HOURLY)
        .name("work")
        .at_most_once();
    request
        .run(async { receipt.ok_or(LockError::NotInstalled) })
        .await
}

async fn assert_rejected(locks: &LockManager, key: &str) {
    let job = tokio::time::timeout(LONG, schedule(locks.clone(), key));
    let errors = [
        locks.lock(key).run(done()).await.err(),
        locks.lock(key).wait(LONG).acquire().await.err(),
        locks.lock_all(["a@status", key]).run(done()).await.err(),
        pay(locks, key, Some(1)).await.err(),
        job.await.expect(key).err(),
    ];
    for error in errors {
        assert!(error.expect(key).is_invalid_key(), "{key}");
    }
}

async fn assert_accepted(locks: &LockManager, key: &str) {
    assert_eq!(pay(locks, key, Some(1)).await.expect(key), 1);
    assert_eq!(pay(locks, key, Some(2)).await.expect(key), 1);
    assert!(locks.forget(key).await.expect(key), "{key}");
}

/// The keys of at-most-once markers and the key of the trigger list are always reserved.
#[tokio::test(start_paused = true)]
async fn some_internal_keys_are_reserved_even_if_there_are_no_jobs() {
    let locks = with_jobs(&[]).await;
    pay(&locks, "order:1", None).await.unwrap_err();

    for key in [
        "order:1%distlock.mark",
        "order:2%distlock.mark",
        "jobs%distlock.triggers",
    ] {
        assert_rejected(&locks, key).await;
        locks.status(key).await.unwrap();
        locks.revoke(key).await.unwrap();
    }

    let error = locks.forget("order:1%distlock.mark").await.unwrap_err();
    assert!(error.is_invalid_key(), "{error}");
    assert!(locks.doubt("order:1").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn the_internal_keys_of_a_job_are_reserved_only_while_the_job_exists() {
    let locks = with_jobs(&["report"]).await;
    for record in ["@status", "%distlock.job", "@1798765200", "@1798765200/2"] {
        assert_rejected(&locks, &format!("report{record}")).await;
        assert_accepted(&locks, &format!("mail{record}")).await;
    }

    tokio::time::sleep(HOURLY).await;
    let records = ["report@1798765200", "report@status"];
    for key in records {
        assert_rejected(&locks, key).await;
    }

    for key in ["report", "report%distlock.job", records[0], records[1]] {
        let error = locks.forget(key).await.unwrap_err();
        assert!(error.to_string().contains("`remove_job`"), "{error}");
    }
    assert_eq!(locks.jobs("").await.unwrap().len(), 1);

    assert!(locks.stop_job("report").await);
    assert!(locks.remove_job("report").await.unwrap());
    for key in records {
        assert!(locks.forget(key).await.unwrap(), "{key}");
        assert_accepted(&locks, key).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keys_that_only_look_reserved_work_for_calls_and_jobs() {
    let locks = with_jobs(&["pay"]).await;
    let keys = [
        "pay@2027010203",
        "pay@2027010203/2",
        "pay@1798765201",
        "pay@1798765200/1",
        "pay@1798765200/101",
        "pay@1798765200000",
        // This looks like the key of an hourly run, but its timestamp is from before the job
        // existed.
        "pay@1798758000",
        "pay@copy",
        "pay@example.org",
        "pay%distlock.triggers",
        "mail%distlock.job",
        "50%distlock.txt",
        "order:1%25distlock.mark",
        "a%distlock.mark:b",
    ];
    for key in keys {
        assert_accepted(&locks, key).await;
        tokio::spawn(schedule(locks.clone(), key));
    }

    tokio::time::sleep(HOURLY).await;
    let jobs = locks.jobs("").await.unwrap();
    assert_eq!(jobs.len(), keys.len() + 1);
    assert!(
        jobs.iter().all(|job| job.last_success.is_some()),
        "{jobs:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn existing_results_stay_accessible_after_their_key_becomes_reserved() {
    let locks = with_jobs(&[]).await;
    let [saved, resolved, recovered, cleared] =
        [0, 1, 2, 3].map(|hour| format!("pay@{}", 1_798_765_200 + 3_600 * hour));
    pay(&locks, &saved, Some(1)).await.unwrap();
    for key in [&resolved, &recovered, &cleared] {
        pay(&locks, key, None).await.unwrap_err();
    }
    tokio::spawn(schedule(locks.clone(), "pay"));
    tokio::time::sleep(LONG).await;

    let error = pay(&locks, &resolved, Some(2)).await.unwrap_err();
    assert!(matches!(error, LockError::InDoubt { .. }), "{error}");
    assert!(locks.resolve(&resolved, &1).await.unwrap());

    let doubt = locks.doubt(&recovered).await.unwrap().unwrap();
    let lookup = async { Ok::<_, LockError>(Some(1)) };
    let _ = locks.recover(&doubt, lookup).await.unwrap();

    for key in [&saved, &resolved, &recovered] {
        assert_eq!(pay(&locks, key, Some(2)).await.unwrap(), 1);
        assert!(locks.forget(key).await.unwrap());
        assert_rejected(&locks, key).await;
    }

    let doubt = locks.doubt(&cleared).await.unwrap().unwrap();
    assert!(locks.forget_doubt(&doubt).await.unwrap());
    assert_rejected(&locks, &cleared).await;
}

/// A store that never replies to a read or an acquisition.
#[derive(Debug)]
struct Frozen {
    inner: TestStore,
    reads: Arc<AtomicUsize>,
}

async fn time_out<T>(timeout: Duration) -> Result<T, StoreError> {
    tokio::time::sleep(timeout).await;
    Err(StoreError::transient("timed out"))
}

impl Store for Frozen {
    harness::forward_store!(inner: capabilities, connect, check, renew, release);

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(time_out(locks[0].timeout))
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        Box::pin(time_out(lock.timeout))
    }
}

#[tokio::test(start_paused = true)]
async fn checking_for_reserved_keys_reads_all_jobs_once_and_within_one_command_timeout() {
    follow_tokio_clock(UNIX_EPOCH);
    let wait = Duration::from_secs(1);
    for (jobs, idle) in [(1, Duration::ZERO), (16, Duration::ZERO), (4, LONG)] {
        let reads = Arc::<AtomicUsize>::default();
        let store = Frozen {
            inner: TestStore::new(),
            reads: reads.clone(),
        };
        let locks = LockManager::builder().store(store).build_lazy().unwrap();
        tokio::time::sleep(idle).await;

        let keys = (0..16).map(|slot| format!("room:{}@{}", slot % jobs, 1_798_765_200 + slot));
        let start = tokio::time::Instant::now();
        let error = locks.lock_all(keys).wait(wait).acquire().await.unwrap_err();

        assert!(error.is_transient(), "{error}");
        // The reads, the acquisition and its repeat each time out after 3 s.
        assert_eq!(start.elapsed().as_secs(), 9);
        assert_eq!(reads.load(Ordering::Relaxed), jobs);
    }
}

/// The key of the removed job is also the key of the other job's status record.
#[tokio::test(start_paused = true)]
async fn removing_a_job_does_not_affect_another_job_with_a_colliding_key() {
    let locks = with_jobs(&["report:acme@status", "report:acme"]).await;
    locks.pause_job("report:acme", None).await.unwrap();

    assert!(locks.stop_job("report:acme@status").await);
    assert!(locks.remove_job("report:acme@status").await.unwrap());
    assert!(!locks.remove_job("report:acme@status").await.unwrap());

    let jobs = locks.jobs("").await.unwrap();
    assert!(
        matches!(&jobs[..], [job] if job.key == "report:acme" && job.pause.is_some()),
        "{jobs:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn listing_jobs_succeeds_even_if_the_state_of_one_job_is_unreadable() {
    let locks = with_jobs(&["listed:a"]).await;
    for key in ["listed:b@status", "listed:c@copy"] {
        locks
            .lock(key)
            .idempotent(HOURLY)
            .name("work")
            .run(done())
            .await
            .unwrap();
    }

    tokio::spawn(schedule(locks.clone(), "listed:c"));
    let error = schedule(locks.clone(), "listed:b").await.unwrap_err();
    assert!(
        error.to_string().contains("a job needs this key"),
        "{error}"
    );
    tokio::time::sleep(LONG).await;

    let jobs = locks.jobs("").await.unwrap();
    let problems: Vec<_> = jobs.iter().map(|job| job.problem).collect();
    assert_eq!(problems, [None, Some(JobProblem::Unreadable), None]);

    // The idempotent call's result isn't one of the job's records, so it can be deleted.
    assert!(locks.forget("listed:b@status").await.unwrap());
}
