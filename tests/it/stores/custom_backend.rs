//! Tests the record store with a custom `record::Backend` whose requests are slow or never
//! answered. The tests run on Tokio's paused clock.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use distlock::record::{Backend, Change, Found, RecordStore, Search};
use distlock::store::{Lock, StoreError};
use distlock::test_util::follow_tokio_clock;
use distlock::{LockError, LockManager};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
const TTL: Duration = Duration::from_secs(30);

/// A delay that is long enough to simulate a connection that never responds.
const NEVER: Duration = Duration::from_hours(24);

#[tokio::test(start_paused = true)]
async fn an_unanswered_renewal_is_retried() {
    for request in [Request::Read, Request::Write] {
        let (locks, database) = connect(COMMAND_TIMEOUT).await;
        let guard = locks.lock("k").acquire().await.unwrap();

        database.delay_next(request, NEVER);
        sleep(2 * TTL).await;

        assert!(database.has_delayed());
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_does_not_wait_for_an_abandoned_request() {
    let (locks, database) = connect(2 * TTL).await;
    let guard = locks.lock("k").acquire().await.unwrap();

    database.delay_next(Request::Read, NEVER);
    let store = locks.store();
    let mut key = Lock::new("k", "", TTL);
    key.timeout = 2 * TTL;
    timeout(SECOND, store.forget(key)).await.unwrap_err();
    sleep(2 * TTL).await;

    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_read_does_not_block_a_release() {
    let (locks, database) = connect(2 * TTL).await;
    let guard = locks.lock("k").acquire().await.unwrap();

    database.delay_next(Request::Read, NEVER);
    timeout(SECOND, locks.status("k")).await.unwrap_err();

    timeout(SECOND, guard.release()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_nested_call_saves_its_result_without_waiting_for_a_stuck_renewal() {
    let (locks, database) = connect(COMMAND_TIMEOUT).await;

    let mut returned = Instant::now();
    let nested = locks.lock("k").idempotent(TTL).name("work").run(async {
        database.delay_next(Request::Write, NEVER);
        while !database.has_delayed() {
            sleep(SECOND / 10).await;
        }
        returned = Instant::now();
        Ok::<u32, LockError>(7)
    });
    locks.lock("k").run(nested).await.unwrap();

    assert!(
        returned.elapsed() < COMMAND_TIMEOUT,
        "{:?}",
        returned.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_delayed_renewal_does_not_restore_a_released_lock() {
    let (locks, database) = connect(COMMAND_TIMEOUT).await;
    let guard = locks.lock("k").acquire().await.unwrap();
    database.delay_next(Request::Write, 8 * SECOND);
    while !database.has_delayed() {
        sleep(SECOND / 10).await;
    }

    guard.release().await.unwrap();

    for _ in 0..100 {
        assert!(!is_held(&locks).await);
        sleep(SECOND / 10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_release_is_retried() {
    let (locks, database) = connect(COMMAND_TIMEOUT).await;
    let guard = locks.lock("k").acquire().await.unwrap();

    database.delay_next(Request::Write, NEVER);
    guard.release().await.unwrap_err();
    sleep(SECOND).await;

    assert!(!is_held(&locks).await);
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_save_is_retried() {
    let (locks, database) = connect(COMMAND_TIMEOUT).await;

    let call = locks.lock("k").idempotent(TTL).name("work").run(async {
        database.delay_next(Request::Write, NEVER);
        Ok::<u32, LockError>(7)
    });
    assert_eq!(call.await.unwrap(), 7);
    sleep(SECOND).await;

    assert!(database.has_delayed());
    let status = locks.status("k").await.unwrap();
    assert!(status.result.is_some() && !status.is_held(), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_released_if_its_write_completes_after_the_call_was_cancelled() {
    let (locks, database) = connect(COMMAND_TIMEOUT).await;
    let delay = COMMAND_TIMEOUT * 9 / 10;
    database.delay_next(Request::Write, delay);

    let acquiring = timeout(SECOND / 100, locks.lock("k").acquire());
    acquiring.await.unwrap_err();
    sleep(delay).await;

    assert_eq!(database.state.lock().unwrap().writes, 2);
    assert!(!is_held(&locks).await);
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_not_lost_when_a_slow_read_delays_its_renewal() {
    let (locks, database) = connect(2 * TTL).await;
    let guard = locks.lock("k").acquire().await.unwrap();

    database.delay_next(Request::Read, TTL * 2 / 3);
    assert!(is_held(&locks).await);

    guard.release().await.unwrap();
}

async fn connect(command_timeout: Duration) -> (LockManager, Database) {
    follow_tokio_clock(SystemTime::now());
    let database = Database {
        started: Instant::now(),
        state: Arc::default(),
    };

    let store = RecordStore::new(database.clone(), COMMAND_TIMEOUT).unwrap();
    let builder = LockManager::builder()
        .store(Arc::new(store))
        .ttl(TTL)
        .command_timeout(command_timeout);
    (builder.build().await.unwrap(), database)
}

async fn is_held(locks: &LockManager) -> bool {
    locks.status("k").await.unwrap().is_held()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Read,
    Write,
}

#[derive(Clone, Debug)]
struct Database {
    started: Instant,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    rows: HashMap<String, (String, u64)>,
    /// The number of successful writes, which also serves as the version number.
    writes: u64,
    next_delay: Option<(Request, Duration)>,
}

impl Database {
    /// Delays the next request of this kind for the key `k`. Pings aren't affected, because they
    /// read a different key.
    fn delay_next(&self, request: Request, delay: Duration) {
        self.state.lock().unwrap().next_delay = Some((request, delay));
    }

    fn has_delayed(&self) -> bool {
        self.state.lock().unwrap().next_delay.is_none()
    }

    fn take_delay(&self, request: Request, key: &str) -> Duration {
        let next = &mut self.state.lock().unwrap().next_delay;
        next.take_if(|(delayed, _)| *delayed == request && key == "k")
            .map_or(Duration::ZERO, |(_, delay)| delay)
    }
}

impl State {
    fn put_if(&mut self, key: String, old: Option<u64>, record: Option<String>) -> bool {
        if self.rows.get(&key).map(|(_, version)| *version) != old {
            return false;
        }

        self.writes += 1;
        match record {
            Some(record) => self.rows.insert(key, (record, self.writes)),
            None => self.rows.remove(&key),
        };
        true
    }
}

impl Backend for Database {
    type Version = u64;
    type Cursor = ();

    async fn get(&self, key: &str) -> Result<Found<u64>, StoreError> {
        sleep(self.take_delay(Request::Read, key)).await;

        let since_1970 = Duration::from_secs(1_700_000_000) + self.started.elapsed();
        Ok(Found {
            record: self.state.lock().unwrap().rows.get(key).cloned(),
            now: since_1970.as_micros().try_into().unwrap(),
        })
    }

    async fn put_if(
        &self,
        key: &str,
        old: Option<u64>,
        change: Change,
    ) -> Result<bool, StoreError> {
        let delay = self.take_delay(Request::Write, key);
        let state = self.state.clone();
        let key = key.to_owned();

        // Spawn the write so that it completes even if this future is dropped, just like a request
        // that has already been sent over a network.
        let write = tokio::spawn(async move {
            sleep(delay).await;
            state.lock().unwrap().put_if(key, old, change.record)
        });
        Ok(write.await.unwrap())
    }

    async fn keys(
        &self,
        _: Search,
        _: Option<()>,
    ) -> Result<(Vec<String>, Option<()>), StoreError> {
        Ok((Vec::new(), None))
    }
}
