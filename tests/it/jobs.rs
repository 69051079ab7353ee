//! The forms of `#[scheduled]`.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distlock::{LockError, LockManager, Schedule, scheduled};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::fixture::LONG;

struct Shop {
    locks: LockManager,
    period: Duration,
    runs: UnboundedSender<(String, SystemTime)>,
}

impl Shop {
    #[scheduled(key = "report:<tenant>", every = self.period, due = due, lease = lease, fencing_token = token, manager = self.locks)]
    async fn report(self: Arc<Self>, tenant: u32, mut title: String, (_, end): (u8, char)) -> Result<(), LockError> {
        assert_eq!(lease.fencing_token(), Some(token));
        lease.ensure_held()?;
        title.push(end);
        self.runs.send((format!("{} {title}", lease.key()), due)).unwrap();
        Ok(())
    }

    #[scheduled(key = "report", cron = expression, tz = "Europe/Berlin", start_within = "4h", attempts = 3, manager = self.locks)]
    async fn configured(&self, expression: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        pending().await
    }
}

#[tokio::test]
async fn each_run_of_a_method_gets_its_own_arguments() {
    let (runs, mut ran) = unbounded_channel();
    let shop = Arc::new(Shop { locks: LockManager::in_memory(), period: Duration::from_secs(2), runs });
    let replicas = [(); 2].map(|()| tokio::spawn(shop.clone().report(7, "sales".to_owned(), (0, '!'))));
    let (first, second) = (ran.recv().await.unwrap(), ran.recv().await.unwrap());
    assert_eq!([first.0, second.0], ["report:7 sales!"; 2]);
    assert!(first.1 < second.1 && first.1.duration_since(UNIX_EPOCH).unwrap().as_millis() % 2_000 == 0);
    shop.locks.shutdown(LONG).await;
    for replica in replicas {
        replica.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_job_that_can_never_run_returns_the_reason() {
    let shop = Arc::new(Shop { locks: LockManager::in_memory(), period: Duration::ZERO, runs: unbounded_channel().0 });
    assert!(shop.configured("0 2 * *").await.unwrap_err().to_string().contains("five fields"));
    assert!(shop.clone().report(7, String::new(), (0, '!')).await.unwrap_err().to_string().contains("`every`"));
    let lock = || shop.locks.lock("k");
    for (request, cause) in [
        (lock().retry(3), "`attempts`"),
        (lock().permits(2), "overlap"),
        (lock().watchdog(false), "`max_hold`"),
        (shop.locks.lock("k".repeat(1_015)), "1024"),
    ] {
        let ended = request.schedule(Schedule::every(LONG), |_| pending::<Result<(), String>>()).await;
        let error = ended.unwrap_err().to_string().replace(',', "");
        assert!(error.contains(cause), "{error}");
    }
}
