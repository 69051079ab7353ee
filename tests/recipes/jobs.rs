//! Tests the recipes for scheduled jobs, and the `tenant_jobs` example.

mod cron {
    use crate::fixture;

    sample!("cron-jobs-1");
    sample!("test-a-scheduled-job-1");

    #[tokio::test(start_paused = true)]
    async fn the_job_task_exits_at_shutdown() {
        let (_, locks) = fixture::start().await;
        let job = start(&locks);
        fixture::seconds(1).await;
        assert!(locks.job_status("report").await.unwrap().is_some());

        locks.shutdown(std::time::Duration::from_secs(5)).await;
        job.await.unwrap().unwrap();
    }
}

mod daily {
    use crate::fixture::*;

    sample!("deduplicate-webhooks-and-queue-messages-2");
    sample!("cron-jobs-3");

    mod database {
        pub(super) async fn subscribers() -> anyhow::Result<[u64; 3]> {
            Ok([1, 2, 3])
        }
    }

    mod provider {
        use super::HandlerError;

        /// Rejects user 3, and is unavailable for the first email to user 2.
        pub(super) async fn send_digest(user: u64, day: u64) -> Result<(), HandlerError> {
            if user == 3 {
                return Err(HandlerError::Rejected("no such address".to_owned()));
            }
            if user == 2 && super::effects("outage").is_empty() {
                super::record("outage");
                return Err(HandlerError::Unavailable("connection refused".to_owned()));
            }

            super::record(format!("digest {user} on day {day}"));
            super::seconds(5).await;
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_user_receives_a_digest_every_day() {
        let (_, locks) = start().await;
        locks.spawn_job(send_digests());

        // Start counting at the first run, so that the time of day doesn't matter.
        while effects("digest").is_empty() {
            seconds(600).await;
        }
        seconds(2 * 86_400 + 600).await;
        assert_eq!(
            [effects("digest 1").len(), effects("digest 2").len()],
            [3, 3]
        );
    }
}

mod at_startup {
    use crate::fixture::*;

    sample!("cron-jobs-4");

    #[tokio::test(start_paused = true)]
    async fn the_warm_up_result_is_saved() {
        let (_, locks) = start().await;
        locks.scope(warm_up("1.4.2")).await.unwrap();
        assert!(
            locks
                .status("warm-up:1.4.2")
                .await
                .unwrap()
                .result
                .is_some()
        );
    }
}

mod per_tenant {
    use crate::fixture::*;

    sample!("a-job-for-each-tenant-1");

    mod database {
        use distlock::LockError;

        use crate::fixture::*;

        pub(super) async fn is_active(_: u64) -> Result<bool, LockError> {
            Ok(effects("inactive").is_empty())
        }

        pub(super) async fn write_report(_: u64) -> Result<(), LockError> {
            record("data read");
            seconds(60).await;
            record("data written");
            Ok(())
        }

        pub(super) async fn delete_data(_: u64) -> Result<(), LockError> {
            record("data deleted");
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_can_be_removed_right_after_it_is_added() {
        let (_, locks) = start().await;
        add(&locks, 7);
        remove(&locks, 7).await.unwrap();

        seconds(3700).await;
        assert_eq!(locks.jobs("report:").await.unwrap(), []);
        assert_eq!(effects("data"), ["data deleted"]);
    }

    #[tokio::test(start_paused = true)]
    async fn deleting_a_tenant_waits_for_its_job_on_another_instance() {
        let (store, locks) = start().await;
        add(&replica(&store).await, 7);
        until("data read").await;

        record("inactive");
        remove(&locks, 7).await.unwrap();
        seconds(3700).await;
        assert_eq!(
            effects("data"),
            ["data read", "data written", "data deleted"]
        );
    }
}

#[allow(dead_code, reason = "the example's `main` only connects")]
mod following_a_table {
    use crate::fixture::*;

    sample!("tenant_jobs");

    const PERIOD: Duration = Duration::from_secs(10);

    mod database {
        use std::cell::RefCell;

        use super::{Error, Table, record};

        thread_local! {
            pub(super) static TABLE: RefCell<Table> = RefCell::default();
        }

        pub(super) fn read_table() -> Result<Table, Error> {
            Ok(TABLE.with_borrow(Table::clone))
        }

        pub(super) fn is_active(tenant: u64) -> Result<bool, Error> {
            Ok(read_table()?.contains_key(&tenant))
        }

        pub(super) fn delete_if_inactive(tenant: u64) -> Result<(), Error> {
            record(format!("deleted {tenant}"));
            Ok(())
        }
    }

    fn follow(locks: LockManager) {
        tokio::spawn(async move { follow_table(&locks).await.unwrap() });
    }

    /// Replaces the contents of the tenants table, waits until the table has been polled a few
    /// times, and returns the keys of the scheduled jobs.
    async fn jobs_with(locks: &LockManager, tenants: &[u64]) -> Vec<String> {
        database::TABLE.set(tenants.iter().map(|&tenant| (tenant, PERIOD)).collect());
        seconds(5).await;
        let jobs = locks.jobs("report:").await.unwrap();
        jobs.into_iter().map(|job| job.key).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_to_remove_a_running_job_does_not_delay_new_jobs() {
        let (store, locks) = start().await;
        follow(locks.clone());
        follow(replica(&store).await);
        assert_eq!(jobs_with(&locks, &[1]).await, ["report:1"]);

        let run = locks.lock("report:1").wait(PERIOD).acquire().await.unwrap();
        assert_eq!(jobs_with(&locks, &[2]).await, ["report:1", "report:2"]);
        assert_eq!(effects("deleted"), [""; 0]);

        run.release().await.unwrap();
        assert_eq!(jobs_with(&locks, &[2]).await, ["report:2"]);
        assert_ne!(effects("deleted 1"), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn jobs_without_a_tenant_are_cleaned_up_only_at_startup() {
        let (store, locks) = start().await;
        store.fire("report:8", report(8, PERIOD)).await.unwrap();
        follow(locks.clone());
        assert_eq!(jobs_with(&locks, &[]).await, [""; 0]);

        // This job has no tenant either, so it would be removed if the cleanup ran again after
        // startup.
        store.fire("report:9", report(9, PERIOD)).await.unwrap();
        assert_eq!(jobs_with(&locks, &[1]).await, ["report:1", "report:9"]);
    }
}
