//! Tests how `TestStore::fire` moves the paused clock.

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::*;

/// The thread stands for a database. Tokio doesn't know about either, so its clock would jump.
#[tokio::test(start_paused = true)]
async fn a_timeout_does_not_expire_while_a_run_waits_for_a_quick_reply() {
    #[scheduled(key = "job", every = "1h")]
    async fn job() -> anyhow::Result<()> {
        let (reply, replied) = oneshot::channel();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(20));
            reply.send(())
        });
        Ok(timeout(Duration::from_mins(50), replied).await??)
    }

    follow_tokio_clock(SystemTime::now());
    let status = TestStore::new().fire("job", job()).await.unwrap();
    assert_eq!(status.last_error, None);
}

#[tokio::test(start_paused = true)]
async fn a_monthly_job_runs_on_time_and_can_sleep_on_the_paused_clock() {
    #[scheduled(key = "job", every = "30days")]
    async fn job() {
        sleep(Duration::from_secs(60)).await;
    }

    let period = Duration::from_hours(30 * 24);
    follow_tokio_clock(UNIX_EPOCH + 700 * period + Duration::from_secs(1));
    let start = Instant::now();
    let status = TestStore::new().fire("job", job()).await.unwrap();

    assert_eq!(status.history[0].duration, Some(Duration::from_secs(60)));
    assert_eq!(start.elapsed().as_secs(), period.as_secs() + 59);
}
