//! Tests how the record store, which the file and MySQL stores are built on, behaves after its
//! clock is set back.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distlock::record::{Backend, Change, Found, RecordStore, Search};
use distlock::store::{Acquired, Lock, Store, StoreError};

use harness::eventually::eventually;

use crate::fixture::LONG;

const SECOND: u64 = 1_000_000;
const HOUR: u64 = 3_600 * SECOND;
const NOON: u64 = 500_000 * HOUR;

/// An in-memory table whose clock is controlled by the test. Setting `lag` makes the next read
/// report a time that far in the past, which simulates a process that was paused during the read.
#[derive(Debug, Default)]
struct Table {
    rows: Mutex<HashMap<String, String>>,
    now: AtomicU64,
    lag: AtomicU64,
}

#[derive(Debug)]
struct Shared(Arc<Table>);

impl Backend for Shared {
    type Version = ();
    type Cursor = ();

    async fn get(&self, key: &str) -> Result<Found<()>, StoreError> {
        let Table { rows, now, lag } = &*self.0;
        let record = rows.lock().unwrap().get(key).map(|text| (text.clone(), ()));
        Ok(Found {
            record,
            now: now.load(SeqCst) - lag.swap(0, SeqCst),
        })
    }

    async fn put_if(&self, key: &str, _: Option<()>, change: Change) -> Result<bool, StoreError> {
        let mut rows = self.0.rows.lock().unwrap();
        rows.remove(key);
        rows.extend(change.record.map(|text| (key.to_owned(), text)));
        Ok(true)
    }

    async fn keys(
        &self,
        _: Search,
        _: Option<()>,
    ) -> Result<(Vec<String>, Option<()>), StoreError> {
        Ok((Vec::new(), None))
    }
}

fn store() -> (Arc<Table>, impl Store) {
    let table = Arc::new(Table {
        now: NOON.into(),
        ..Table::default()
    });
    (
        table.clone(),
        RecordStore::new(Shared(table), LONG).unwrap(),
    )
}

fn lock(token: &str) -> Lock<'_> {
    let mut lock = Lock::new("k", token, Duration::from_secs(30));
    lock.timeout = LONG;
    lock
}

/// Returns how many seconds a new caller is told to wait, or `None` if it acquires the lock.
async fn refusal(store: &impl Store) -> Option<u64> {
    match store.acquire(&[lock("next")]).await.unwrap() {
        Acquired::Refused(refusal) => Some(refusal.remaining.as_secs()),
        _ => None,
    }
}

#[tokio::test]
async fn a_lease_keeps_its_remaining_time_when_the_clock_is_set_back() {
    let (table, store) = store();
    store.acquire(&[lock("crashed")]).await.unwrap();
    // Hold the lock for 100 s, which is longer than the first backward jump of the clock below.
    for _ in 0..5 {
        table.now.fetch_add(20 * SECOND, SeqCst);
        store
            .renew(&[lock("crashed")], &|_, renewed| assert!(renewed.is_ok()))
            .await;
    }
    table.lag.store(20 * SECOND, SeqCst);
    assert_eq!(
        refusal(&store).await,
        Some(30),
        "a late reader has taken its lag for a step of the clock"
    );
    for step in [60 * SECOND, 3 * HOUR] {
        table.now.fetch_sub(step, SeqCst);
        assert_eq!(refusal(&store).await, Some(30));
    }
    table.now.fetch_add(30 * SECOND, SeqCst);
    assert_eq!(refusal(&store).await, None);
}

/// The record also contains a saved result, which `revoke` must leave unchanged.
#[tokio::test]
async fn revoke_shortens_an_old_format_lease_after_the_clock_is_set_back() {
    for role in ["holds", "waits"] {
        let (table, store) = store();
        let (written, result) = (NOON + 3 * HOUR, format!("result {}\n7", NOON + 24 * HOUR));
        let text = format!(
            "record 1\ntoken 0\n{role} exclusive {} {} t o\n{result}",
            written + 2 * SECOND,
            written / 1_000
        );
        table.rows.lock().unwrap().insert("k".to_owned(), text);
        assert_eq!(refusal(&store).await, Some(10_802));
        // Start a waiter, which rewrites the record with the current time. Because the clock was
        // set back, that time is earlier than the record's original timestamp.
        let mut waiter = store.wait(lock("waiter"), &|_| ()).unwrap();
        let is_queued = async || table.rows.lock().unwrap()["k"].contains("written");
        tokio::select! { _ = &mut waiter => panic!("granted"), _ = eventually("the waiter", is_queued) => {} }
        drop(waiter);
        store.revoke_token(lock("t")).await.unwrap();
        assert_eq!(refusal(&store).await, Some(2));
        assert!(table.rows.lock().unwrap()["k"].ends_with(&result));
    }
}
