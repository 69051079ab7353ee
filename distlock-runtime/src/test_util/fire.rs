//! `TestStore::fire`, which runs a scheduled job once.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::TestStore;
use crate::base::clock;
use crate::manager::scope::{INTERCEPTOR, Interceptor};
use crate::{JobStatus, LockManager};

/// How long to wait for the first write of a job that appears to use a different store. That store
/// may be a wrapper that forwards its writes to the `TestStore`.
const MAX_START_TIME: Duration = Duration::from_secs(60);

/// The longest wait for a due time if Tokio's clock isn't paused.
const MAX_REAL_WAIT: Duration = Duration::from_secs(60);

/// How long a job may take to start a run that is already due, if Tokio's clock isn't paused.
const SILENCE: Duration = Duration::from_secs(5);

/// How long the paused clock keeps the pace of real time after a run has started.
const REAL_PACE: Duration = Duration::from_secs(2);

impl TestStore {
    /// Runs a scheduled job until its next run has finished, and returns the job's status.
    ///
    /// `key` must be the job's key. Tokio's paused clock jumps forward to the due time. Returns
    /// `None` if the job exits before the run has finished, for example because it can't start.
    ///
    /// For the first two seconds of the run, the paused clock keeps the pace of real time, so that
    /// the job can use a database. It then accelerates, so that sleeping for an hour takes only a few
    /// more seconds. If the job uses a socket after that, its timeouts can expire early. In that
    /// case, don't pause the clock, and pass a time just before the due time to `follow_tokio_clock`.
    ///
    /// `job` runs in the [scope](LockManager::scope) of a lock manager that uses this store, and is
    /// dropped afterwards. The job may also specify its own lock manager, as long as that lock
    /// manager was built on a clone of this store.
    ///
    /// # Panics
    ///
    /// Panics if the test hasn't called [`follow_tokio_clock`](super::follow_tokio_clock), or if
    /// Tokio's clock isn't paused and the job isn't due within a minute. This method would otherwise
    /// wait for the due time in real time. Also panics if the job has a different key or uses a
    /// different store.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::test_util::{TestStore, follow_tokio_clock};
    ///
    /// #[distlock::scheduled(key = "report", every = "24h")]
    /// async fn report() {}
    ///
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() {
    /// follow_tokio_clock(std::time::SystemTime::now());
    /// let status = TestStore::new().fire("report", report()).await.unwrap();
    /// assert_eq!(status.last_error, None);
    /// # }
    /// ```
    pub async fn fire(&self, key: &str, job: impl Future) -> Option<JobStatus> {
        assert!(
            clock::paused::now().is_some(),
            "`fire` requires a paused clock; set `start_paused = true` on the test and call \
             `follow_tokio_clock` first"
        );

        let locks = LockManager::on_store(self.clone(), "test");
        let mut saves = self.saves.subscribe();
        let before = locks
            .job_status(key)
            .await
            .ok()
            .flatten()
            .and_then(|status| status.last_due);

        let other_store = Arc::new(Notify::new());
        let interceptor = self.noticing_other_stores(&locks, other_store.clone());

        let next_run = async {
            // Don't fail as soon as the job uses a different store. That store may wrap this
            // `TestStore`, in which case the job's first write still arrives here.
            let is_elsewhere = async {
                other_store.notified().await;
                tokio::time::sleep(MAX_START_TIME).await;
            };
            let has_started = select(pin!(saves.changed()), pin!(is_elsewhere))
                .map(|first| matches!(first, Either::Left(_)))
                .await;
            assert!(
                has_started,
                "the job's lock manager uses a different store; build the lock manager with \
                 `LockManager::builder().store(store.clone())`"
            );

            let mut pacing = pin!(pace_clock());
            loop {
                let status = locks.job_status(key).await;
                // A job writes its state before anything else, so if `key` has no status by now,
                // the job must have a different key.
                assert!(
                    !matches!(status, Ok(None)),
                    "no job found with key `{key}`; pass the job's own key to `fire`"
                );
                let status = status.ok().flatten();
                if status
                    .as_ref()
                    .is_some_and(|status| status.last_due > before)
                {
                    return status;
                }

                match status {
                    // A job that has been silent for a while is waiting for its due time.
                    Some(status) if !is_paused() => {
                        if timeout(SILENCE, saves.changed()).await.is_err() {
                            check_wait(&status);
                        }
                    }
                    Some(status) if status.running.is_some() => {
                        select(pin!(saves.changed()), pacing.as_mut()).await;
                    }
                    _ => saves.changed().await.ok()?,
                }
            }
        };

        let job = INTERCEPTOR.scope(interceptor, locks.scope(job));
        match select(pin!(next_run), pin!(job)).await {
            Either::Left((status, _)) => status,
            Either::Right(_) => None,
        }
    }

    /// Returns an interceptor that notifies `noticed` whenever a call's lock manager uses a
    /// different store.
    fn noticing_other_stores(&self, own: &LockManager, noticed: Arc<Notify>) -> Interceptor {
        let store = self.clone();
        Interceptor {
            own: own.clone(),
            replace: Arc::new(move |engine| {
                if !store.is(&*engine.store) {
                    noticed.notify_one();
                }
                engine
            }),
        }
    }
}

/// Keeps Tokio's paused clock from jumping to the next timer while a run is waiting for a socket.
///
/// The clock stands still while a blocking task runs. After each millisecond of real time, it
/// advances by a step that grows with the time that has passed.
async fn pace_clock() -> ! {
    const TICK: Duration = Duration::from_millis(1);

    let start = tokio::time::Instant::now();
    loop {
        let _ = tokio::task::spawn_blocking(|| std::thread::sleep(TICK)).await;
        let acceleration = start.elapsed().saturating_sub(REAL_PACE) / 400;
        tokio::time::sleep(TICK + acceleration).await;
    }
}

/// Panics if the test would have to wait a long time for the job's next run.
fn check_wait(status: &JobStatus) {
    let soon = UNIX_EPOCH + clock::paused::now().unwrap_or_default() + MAX_REAL_WAIT;
    assert!(
        status.running.is_some() || status.next_due <= Some(soon),
        "`fire` would wait for the job in real time, because Tokio's clock isn't paused; use \
         `#[tokio::test(start_paused = true)]`"
    );
}

/// Returns whether Tokio's clock stands still while real time passes. Tokio has no way to ask.
fn is_paused() -> bool {
    let before = tokio::time::Instant::now();
    std::thread::sleep(Duration::from_micros(1));
    before.elapsed().is_zero()
}
