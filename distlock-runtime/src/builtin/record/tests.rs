//! Tests a record store's threads and sweeps.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::backend::{Backend, Change, Found, Page, Search};
use super::rules::{self, Now, Record};
use super::store::RecordStore;
use crate::base::clock::{Time, unix_micros};
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::builtin::sweeping::WRITES_PER_PAGE;
use crate::store::{Lock, LockMode, Store};

const LONG: Duration = Duration::from_secs(60);

/// An empty backend that records which threads read each key.
#[derive(Clone, Default)]
struct Threads(Arc<Mutex<HashMap<String, HashSet<ThreadId>>>>);

impl std::fmt::Debug for Threads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a backend for tests")
    }
}

impl Backend for Threads {
    type Version = ();
    type Cursor = ();

    const MAY_BLOCK: bool = true;

    async fn get(&self, key: &str) -> Result<Found<()>> {
        let mut threads = self.0.lock();
        let of_key = threads.entry(key.to_owned()).or_default();
        of_key.insert(thread::current().id());
        let now = unix_micros();
        Ok(Found { record: None, now })
    }

    async fn put_if(&self, _: &str, _: Option<()>, _: Change) -> Result<bool> {
        Ok(true)
    }

    async fn keys(&self, _: Search, _: Option<()>) -> Result<Page<()>> {
        Ok((Vec::new(), None))
    }
}

/// On another thread, a release could overtake the request that it undoes.
#[tokio::test]
async fn a_key_always_uses_the_same_thread() {
    let threads = Threads::default();
    let store = RecordStore::new(threads.clone(), LONG).unwrap();
    for key in (0..32).map(|key: u8| key.to_string()) {
        let locks = [Lock {
            timeout: LONG,
            ..Lock::new(&key, "token", LONG)
        }];
        store.acquire(&locks).await.unwrap();
        store.wait(locks[0], &|_| ()).unwrap().await.unwrap();
        store.renew(&locks, &|_, _| ()).await;
        store.release(&locks, &|_, _| ()).await;
    }
    let threads = threads.0.lock();
    assert!(threads.values().all(|of_key| of_key.len() == 1));
    let all: HashSet<_> = threads.values().flatten().collect();
    assert_eq!(all.len(), 2);
}

/// An empty backend that reports each search. The first two pages contain an expired key.
#[derive(Debug)]
struct Searches(mpsc::UnboundedSender<u8>);

impl Backend for Searches {
    type Version = ();
    type Cursor = u8;

    async fn get(&self, _: &str) -> Result<Found<()>> {
        let now = unix_micros();
        Ok(Found { record: None, now })
    }

    async fn put_if(&self, _: &str, _: Option<()>, _: Change) -> Result<bool> {
        Ok(true)
    }

    async fn keys(&self, _: Search, from: Option<u8>) -> Result<Page<u8>> {
        let page = from.unwrap_or_default();
        self.0.send(page).unwrap();
        let expired = vec!["k".to_owned(); usize::from(page < 2)];
        Ok((expired, Some(page + 1)))
    }
}

#[tokio::test(start_paused = true)]
async fn a_sweep_continues_after_expired_records_or_enough_writes() {
    let (sender, mut pages) = mpsc::unbounded_channel();
    let store = Arc::new(RecordStore::new(Searches(sender), LONG).unwrap());
    let sweeper = store.clone();
    tokio::spawn(async move { sweeper.run_in_background(Arc::new(|_| ())).await });
    for page in 0..3 {
        assert_eq!(pages.recv().await, Some(page));
    }

    let lock = Lock {
        timeout: LONG,
        ..Lock::new("k", "token", LONG)
    };
    for _ in 0..2 * WRITES_PER_PAGE {
        store.status(lock).await.unwrap();
    }
    assert!(timeout(LONG, pages.recv()).await.is_err());

    for _ in 0..WRITES_PER_PAGE {
        store.acquire(&[lock]).await.unwrap();
    }
    assert_eq!(pages.recv().await, Some(3));
}

/// An empty backend that never responds to a search.
#[derive(Debug)]
struct SilentSearches;

impl Backend for SilentSearches {
    type Version = ();
    type Cursor = ();

    async fn get(&self, _: &str) -> Result<Found<()>> {
        let now = unix_micros();
        Ok(Found { record: None, now })
    }

    async fn put_if(&self, _: &str, _: Option<()>, _: Change) -> Result<bool> {
        Ok(true)
    }

    async fn keys(&self, _: Search, _: Option<()>) -> Result<Page<()>> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn a_shutdown_waits_for_the_sweep() {
    let store = RecordStore::new(SilentSearches, LONG).unwrap();
    let mut background = store.run_in_background(Arc::new(|_| ()));
    assert!(background.as_mut().now_or_never().is_none());

    // The sweep isn't polled any more, so it never reaches its time limit.
    timeout(Duration::from_millis(200), store.disconnect())
        .await
        .unwrap_err();

    drop(background);
    store.disconnect().await;
}

/// A refused writer reserves two keys, but its write to the second record loses a race with a
/// reader. The step then applies the rule again.
#[test]
fn a_conflict_does_not_leave_only_one_of_two_keys_reserved() {
    let start = Time::now();
    let after = |millis| Now {
        time: start.saturating_add(Duration::from_millis(millis)),
        unix_micros: 0,
    };
    let locks = |token, mode, next_try| {
        ["a", "b"].map(|key| Lock {
            mode,
            next_try,
            ..Lock::new(key, token, Duration::from_secs(30))
        })
    };
    let writer = locks(
        "writer",
        LockMode::Exclusive,
        Some(Duration::from_millis(800)),
    );

    let mut records = [Record::default(), Record::default()];
    rules::acquire(
        &mut records,
        &locks("reader", LockMode::Read, None),
        after(0),
    );
    let unreserved = records[1].clone();
    rules::acquire(&mut records, &writer, after(0));
    records[1] = unreserved;

    rules::acquire(&mut records, &writer, after(10));

    let [first, second] = records.map(|record| record.queue.first().map(|entry| entry.until));
    assert_eq!(first, Some(after(1_050).time), "the first key");
    assert_eq!(second, Some(after(1_060).time), "the second key");
}
