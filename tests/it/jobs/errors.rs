//! Tests what a job and an in-doubt key say about a failure.

use std::error::Error;
use std::io;

use distlock::test_util::held_keys;
use distlock::{distributed_lock, once};

use super::*;

#[derive(Debug, thiserror::Error)]
#[error("db error")]
struct Database(#[source] io::Error);

#[derive(Debug, thiserror::Error)]
enum Billing {
    #[error("billing failed")]
    Plain(#[source] Database),
    #[error("billing failed: {0}")]
    Quoting(#[source] Database),
    #[error(transparent)]
    Lock(#[from] LockError),
}

const WHOLE: &str = "billing failed: db error: timed out";

fn cause() -> Database {
    Database(io::Error::other("timed out"))
}

/// Defines a test for each error type, which fails a job and a payment with the given error.
macro_rules! causes_are_included {
    ($($name:ident: $kind:ty = $error:expr;)+) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            #[scheduled(key = "job", every = "1h")]
            async fn job() -> Result<(), $kind> {
                Err($error)
            }

            #[once(key = "order:<id>", idempotent = "24h")]
            async fn pay(id: u32) -> Result<(), $kind> {
                Err($error)
            }

            follow_tokio_clock(SystemTime::now());
            let status = TestStore::new().fire("job", job()).await.unwrap();
            assert_eq!(status.last_error.as_deref(), Some(WHOLE));

            let locks = LockManager::in_memory();
            locks.scope(pay(1)).await.unwrap_err();
            tokio::time::sleep(Duration::from_secs(1)).await;
            let doubts = locks.doubts("order:").await.unwrap();
            assert_eq!(doubts[0].error.as_deref(), Some(WHOLE));
        }
    )+};
}

causes_are_included! {
    the_causes_of_an_enum_are_included: Billing = Billing::Plain(cause());
    a_cause_that_the_message_quotes_is_not_repeated: Billing = Billing::Quoting(cause());
    the_causes_of_a_boxed_error_are_included:
        Box<dyn Error + Send + Sync> = Billing::Plain(cause()).into();
    the_causes_of_an_anyhow_error_are_included:
        anyhow::Error = anyhow::Error::from(cause()).context("billing failed");
}

#[tokio::test(start_paused = true)]
async fn an_error_that_is_its_own_cause_is_described_once() {
    #[derive(Debug)]
    struct Endless;

    impl std::fmt::Display for Endless {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("endless")
        }
    }

    impl Error for Endless {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(self)
        }
    }

    #[scheduled(key = "job", every = "1h")]
    async fn job() -> Result<(), Box<dyn Error>> {
        Err(Box::new(Endless))
    }

    follow_tokio_clock(SystemTime::now());
    let status = TestStore::new().fire("job", job()).await.unwrap();
    assert_eq!(status.last_error.as_deref(), Some("endless"));
}

#[tokio::test(start_paused = true)]
async fn only_the_last_failure_says_that_it_will_not_be_retried() {
    #[scheduled(key = "job:gives-up", every = "1h", attempts = 3)]
    async fn job() -> anyhow::Result<()> {
        anyhow::bail!("no database")
    }

    events::capture_logs();
    follow_tokio_clock(UNIX_EPOCH + Duration::from_secs(1_798_761_599));
    LockManager::in_memory().spawn_job(job());
    tokio::time::sleep(Duration::from_secs(600)).await;

    let failures = events::logs_containing(Level::ERROR, "job:gives-up");
    let is_last = failures
        .iter()
        .map(|it| it.contains(r#""will_retry": "false""#));
    assert_eq!(
        is_last.collect::<Vec<_>>(),
        [false, false, true],
        "{failures:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_log_does_not_show_the_secrets_in_the_urls_of_an_error() {
    #[scheduled(key = "job:with-url", every = "1h")]
    async fn job() -> anyhow::Result<()> {
        anyhow::bail!("can't reach postgres://app:hunter2@db.internal/shop")
    }

    events::capture_logs();
    follow_tokio_clock(SystemTime::now());
    TestStore::new().fire("job:with-url", job()).await.unwrap();

    let failure = events::logs_containing(Level::ERROR, "job:with-url").concat();
    assert!(failure.contains("postgres://db.internal"), "{failure}");
    assert!(!failure.contains("hunter2"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn a_job_survives_a_destructor_that_panics_when_its_run_is_stopped() {
    struct Bomb;

    impl Drop for Bomb {
        fn drop(&mut self) {
            panic!("the destructor fails");
        }
    }

    #[scheduled(key = "job", every = "1m", max_hold = "1s")]
    async fn job() {
        let _bomb = Bomb;
        pending::<()>().await;
    }

    follow_tokio_clock(UNIX_EPOCH + Duration::from_secs(1_798_761_599));
    let locks = LockManager::in_memory();
    locks.spawn_job(job());
    tokio::time::sleep(Duration::from_secs(90)).await;

    let history = locks.job_status("job").await.unwrap().unwrap().history;
    let outcomes: Vec<_> = history.iter().map(|run| run.outcome).collect();
    assert_eq!(outcomes, [distlock::JobOutcome::Failed; 2]);
}

#[tokio::test(start_paused = true)]
async fn calling_a_job_that_is_already_scheduled_suggests_a_trigger() {
    #[scheduled(key = "job:called-twice", every = "1h")]
    async fn job() {}

    events::capture_logs();
    follow_tokio_clock(SystemTime::now());
    let locks = LockManager::in_memory();
    locks.spawn_job(job());
    locks.spawn_job(job());
    tokio::time::sleep(Duration::from_secs(1)).await;

    let warnings = events::logs_containing(Level::WARN, "job:called-twice");
    assert!(warnings.concat().contains("trigger_job"), "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lock_above_a_schedule_is_held_only_during_each_run() {
    #[distributed_lock(key = "accounts", global)]
    #[scheduled(key = "job", every = "1h")]
    async fn job(held: UnboundedSender<Vec<String>>) -> Result<(), LockError> {
        held.send(held_keys()).unwrap();
        Ok(())
    }

    follow_tokio_clock(UNIX_EPOCH + Duration::from_secs(1_798_761_599));
    let (locks, (held, mut seen)) = (LockManager::in_memory(), unbounded_channel());
    locks.spawn_job(job(held));

    assert!(seen.recv().await.unwrap().contains(&"accounts".to_owned()));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!locks.status("accounts").await.unwrap().is_held());
}
