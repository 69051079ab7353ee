//! A key that is made from a customer's text can't reach distlock's own records.

use distlock::JobProblem;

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

#[tokio::test]
async fn the_keys_of_marks_and_listings_are_rejected_everywhere() {
    let locks = LockManager::in_memory();
    for key in [
        "order:1%distlock.mark",
        "report%distlock.job",
        "jobs%distlock.triggers",
    ] {
        let errors = [
            locks.lock(key).run(done()).await.err(),
            locks.lock_all(["a", key]).run(done()).await.err(),
            schedule(locks.clone(), key).await.err(),
            locks.status(key).await.err(),
            locks.revoke(key).await.err(),
            locks.forget(key).await.err(),
            locks.resolve(key, &1).await.err(),
        ];
        assert!(
            errors
                .iter()
                .all(|error| error.as_ref().is_some_and(LockError::is_invalid_key)),
            "{errors:?}"
        );
    }

    for key in [
        "50%distlock.txt",
        "order:1%25distlock.mark",
        "a%distlock.mark:b",
    ] {
        locks.lock(key).run(done()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_records_of_a_job_are_rejected_only_if_it_exists() {
    let locks = with_jobs(&["report:acme"]).await;
    for record in ["status", "copy", "1798765200", "1798765200/2"] {
        let (taken, free) = (
            format!("report:acme@{record}"),
            format!("mail:acme@{record}"),
        );
        let errors = [
            locks.lock(&taken).run(done()).await.err(),
            locks.lock(&taken).idempotent(LONG).run(done()).await.err(),
            schedule(locks.clone(), &taken).await.err(),
        ];
        assert!(
            errors
                .iter()
                .all(|error| error.as_ref().is_some_and(LockError::is_invalid_key)),
            "{errors:?}"
        );

        locks
            .lock(&free)
            .idempotent(LONG)
            .run(done())
            .await
            .unwrap();
        assert!(locks.forget(&free).await.unwrap());
    }

    locks
        .lock("report:acme@example.org")
        .run(done())
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn removing_a_job_spares_the_state_under_its_key() {
    let locks = with_jobs(&["report:acme@status", "report:acme"]).await;
    locks.pause_job("report:acme", None).await.unwrap();

    assert!(locks.stop_job("report:acme@status").await);
    assert!(locks.forget("report:acme@status").await.unwrap());
    assert!(!locks.forget("report:acme@status").await.unwrap());

    let jobs = locks.jobs("").await.unwrap();
    assert!(
        matches!(&jobs[..], [job] if job.key == "report:acme" && job.pause.is_some()),
        "{jobs:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_job_does_not_fail_the_list() {
    let locks = with_jobs(&["listed:a"]).await;
    for key in ["listed:b@status", "listed:c@copy"] {
        locks
            .lock(key)
            .idempotent(HOURLY)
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

    // The other call's result isn't one of the job's records, so it can be deleted.
    assert!(locks.forget("listed:b@status").await.unwrap());
}
