//! A custom store that keeps its locks in a map. It registers the URL scheme `map://`, and passes
//! the conformance tests.
//!
//! `cargo run --example own_store`

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use distlock::store::{
    Acquired, Answer, Boxed, Capabilities, Grant, Holder, Lock, LockStatus, Refusal, Released,
    Renewed, Store, StoreError, Unsupported, each, one_by_one,
};
use distlock::{LockError, LockManager, StoreConfig};

/// A stand-in for your database. It has one row per lock, indexed by prefix and key.
static SERVER: LazyLock<Mutex<Rows>> = LazyLock::new(Mutex::default);

type Rows = HashMap<(String, String), Row>;

struct Row {
    token: String,
    owner: String,
    end: Instant,
}

#[derive(Debug)]
struct Map {
    prefix: String,
}

impl Map {
    /// Creates the store. A real store reads `config.url()` here, and calls `config.credentials()`
    /// for each new connection.
    fn open(config: &StoreConfig) -> Result<Map, Unsupported> {
        // Reject certificates that the store can't use. If they were ignored, the user would
        // wrongly assume that the connection is secure.
        if !matches!(
            (config.root_certificates(), config.client_certificate()),
            (Ok(None), Ok(None))
        ) {
            return Err(Unsupported {
                option: "url",
                reason: "`map://` doesn't support TLS".to_owned(),
            });
        }

        Ok(Map {
            prefix: config.prefix().unwrap_or_default().to_owned(),
        })
    }

    fn name(&self, lock: &Lock<'_>) -> (String, String) {
        (self.prefix.clone(), lock.key.to_owned())
    }
}

fn rows() -> MutexGuard<'static, Rows> {
    let mut rows = SERVER.lock().unwrap_or_else(PoisonError::into_inner);
    rows.retain(|_, row| row.end > Instant::now());
    rows
}

impl Store for Map {
    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        one_by_one(self, locks, move |lock| async move {
            let mut rows = rows();
            // A row with the same token isn't a conflict. It means that the caller is retrying
            // because our reply was lost.
            if let Some(other) = rows
                .get(&self.name(lock))
                .filter(|row| row.token != lock.token)
            {
                return Ok(Acquired::Refused(Refusal::by(
                    &other.owner,
                    other.end.saturating_duration_since(Instant::now()),
                )));
            }

            rows.insert(
                self.name(lock),
                Row {
                    token: lock.token.into(),
                    owner: lock.owner.into(),
                    end: Instant::now() + lock.ttl,
                },
            );
            Ok(Acquired::Granted(Grant::default()))
        })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        each(locks, answer, move |lock| async move {
            match rows()
                .get_mut(&self.name(lock))
                .filter(|row| row.token == lock.token)
            {
                Some(row) => row.end = Instant::now() + lock.ttl,
                None => return Ok(Renewed::Lost),
            }
            Ok(Renewed::Extended)
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        each(locks, answer, move |lock| async move {
            let mut rows = rows();
            let held = rows
                .get(&self.name(lock))
                .is_some_and(|row| row.token == lock.token);
            if held {
                rows.remove(&self.name(lock));
            }

            Ok(Released {
                held,
                settled: true,
            })
        })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
        let mut status = LockStatus::new(lock.key);
        if let Some(row) = rows().get(&self.name(&lock)) {
            let mut holder = Holder::new(&row.owner, lock.mode);
            holder.token = Some(row.token.clone());
            status.holders.push(holder);
        }
        Box::pin(async { Ok(status) })
    }
}

#[tokio::main]
async fn main() -> Result<(), LockError> {
    LockManager::register_store("map", Map::open)?;

    let _held = LockManager::connect("map://?prefix=shop")
        .await?
        .lock("order:42")
        .acquire()
        .await?;

    for (prefix, is_busy) in [("shop", true), ("billing", false)] {
        let locks = LockManager::connect(format!("map://?prefix={prefix}")).await?;
        assert_eq!(locks.lock("order:42").acquire().await.is_err(), is_busy);
        println!(
            "with the prefix `{prefix}`, the lock is {}",
            if is_busy { "busy" } else { "free" }
        );
    }

    distlock::conformance::check(Arc::new(Map {
        prefix: String::new(),
    }))
    .await;
    println!("the store passed the conformance tests");
    Ok(())
}

#[test]
fn opens_by_url_and_passes_the_conformance_rules() -> Result<(), LockError> {
    main()
}
