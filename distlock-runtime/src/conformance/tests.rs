//! Deliberately flawed stores, which the conformance checks must detect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;

use super::check;
use crate::MemoryStore;
use crate::events::panic_text;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Grant, Lock, LockStatus, Refusal, Released, Renewed,
    Store, StoreError, Unsupported,
};
use crate::test_util::follow_tokio_clock;

#[derive(Clone, Copy, Debug)]
enum Flaw {
    /// Checks whether a lock is free, and sets it in a separate step.
    TwoSteps,
    /// Rounds each `ttl` down to whole seconds.
    WholeSeconds,
    /// Keeps running an `acquire` after its future is dropped.
    Spawns,
    /// Uses keys as file names.
    Files,
    ChangesKeys(fn(&str) -> String),
    /// Accepts all options, and ignores them.
    NoOptions,
    RenewsAll,
    /// Returns an error when releasing a lock that isn't held.
    CantRelease,
    MigratesOnce,
    /// Transfers a lock without comparing its token.
    TransfersAnybody,
    /// Lists holders without their tokens.
    OmitsTokens,
}

/// Each flaw, with a substring of the failure message that should explain it.
const FLAWS: &[(Flaw, &str)] = &[
    (Flaw::TwoSteps, "check and set the lock atomically"),
    (Flaw::WholeSeconds, "don't round the ttl down"),
    (Flaw::Spawns, "report `settled: false`"),
    (Flaw::Files, "error for `conformance:key:/a`: no such file"),
    (
        Flaw::ChangesKeys(|key| key.chars().take(60).collect()),
        "(1024 bytes) with another key",
    ),
    (
        Flaw::ChangesKeys(str::to_lowercase),
        "`conformance:key:A` (17 bytes) with another key",
    ),
    (
        Flaw::ChangesKeys(|key| key.replace(['/', '.', ':'], "_")),
        "`conformance:key:.a` (18 bytes) with another key",
    ),
    (
        Flaw::ChangesKeys(|key| key.replace(|c: char| !c.is_ascii(), "?")),
        "`conformance:key:ö` (18 bytes) with another key",
    ),
    (Flaw::NoOptions, "reject the option in `check`"),
    (
        Flaw::RenewsAll,
        "to report `Lost` for `locks[0]`, but got `Extended`",
    ),
    (
        Flaw::CantRelease,
        "to report `held: false` for `locks[0]`, but got the error `no such lock`",
    ),
    (Flaw::MigratesOnce, "`migrate` must be safe to run twice"),
    (
        Flaw::TransfersAnybody,
        "expected exactly one concurrent `transfer` to succeed, but 8 did",
    ),
    (Flaw::OmitsTokens, "to include the holder's token"),
];

#[tokio::test(start_paused = true)]
async fn each_flaw_is_found_and_explained() {
    follow_tokio_clock(SystemTime::now());

    let checks = FLAWS.iter().map(|(flaw, expected)| async move {
        let store = Flawed {
            flaw: *flaw,
            memory: Arc::default(),
            is_migrated: false.into(),
        };
        let panic = tokio::spawn(check(Arc::new(store)))
            .await
            .unwrap_err()
            .into_panic();
        let found = panic_text(&*panic).unwrap();
        assert!(found.contains(expected), "{flaw:?}: {found}");
    });
    join_all(checks).await;
}

#[derive(Debug)]
struct Flawed {
    flaw: Flaw,
    memory: Arc<MemoryStore>,
    is_migrated: AtomicBool,
}

impl Flawed {
    /// Returns the locks as this store sees them. There are few, so leaking their strings is fine.
    fn read(&self, locks: &[Lock<'_>]) -> Vec<Lock<'static>> {
        let read = |lock: &Lock<'_>| {
            let key = if let Flaw::ChangesKeys(change) = self.flaw {
                change(lock.key)
            } else {
                lock.key.to_owned()
            };
            let is_cut = matches!(self.flaw, Flaw::WholeSeconds);
            let ttl = if is_cut {
                Duration::from_secs(lock.ttl.as_secs())
            } else {
                lock.ttl
            };
            Lock {
                owner: lock.owner.to_owned().leak(),
                ..Lock::new(key.leak(), lock.token.to_owned().leak(), ttl)
            }
        };
        locks.iter().map(read).collect()
    }
}

impl Store for Flawed {
    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }

    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let is_supported = matches!(self.flaw, Flaw::NoOptions)
            || !(lock.mode.is_shared() || lock.fenced || lock.idempotent);
        if is_supported {
            Ok(())
        } else {
            Err(Unsupported {
                option: "mode",
                reason: String::new(),
            })
        }
    }

    fn migrate(&self) -> Boxed<'_, Result<(), StoreError>> {
        let fails = matches!(self.flaw, Flaw::MigratesOnce)
            && self.is_migrated.swap(true, Ordering::Relaxed);
        Box::pin(async move {
            if fails {
                Err(StoreError::permanent("the table exists"))
            } else {
                Ok(())
            }
        })
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move {
            let (memory, locks) = (self.memory.clone(), self.read(locks));
            match self.flaw {
                Flaw::Spawns => tokio::spawn(async move { memory.acquire(&locks).await })
                    .await
                    .unwrap(),
                Flaw::Files if locks.iter().any(|lock| lock.key.contains('/')) => {
                    Err(StoreError::permanent("no such file"))
                }
                Flaw::TwoSteps => {
                    let found = memory.acquire(&locks).await;
                    if let Ok(Acquired::Granted(_)) = found {
                        memory.release(&locks, &|_, _| ()).await;
                        tokio::task::yield_now().await;
                        memory.acquire(&locks).await?;
                    }
                    found
                }
                _ => memory.acquire(&locks).await,
            }
        })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        let renews_all = matches!(self.flaw, Flaw::RenewsAll);
        let answer = move |index, renewed| {
            answer(
                index,
                if renews_all {
                    Ok(Renewed::Extended)
                } else {
                    renewed
                },
            );
        };
        Box::pin(async move { self.memory.renew(&self.read(locks), &answer).await })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
        Box::pin(async move {
            let mut status = self.memory.status(self.read(&[lock])[0]).await?;
            if matches!(self.flaw, Flaw::OmitsTokens) {
                for holder in &mut status.holders {
                    holder.token = None;
                }
            }
            Ok(status)
        })
    }

    fn transfer<'a>(
        &'a self,
        from: &'a str,
        lock: Lock<'a>,
    ) -> Boxed<'a, Result<bool, StoreError>> {
        Box::pin(async move {
            let lock = self.read(&[lock])[0];
            let from = match (self.flaw, self.memory.holders(lock.key).pop()) {
                (Flaw::TransfersAnybody, Some(holder)) => holder,
                _ => from.to_owned(),
            };
            self.memory.transfer(&from, lock).await
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        let answer = move |index, released| match (self.flaw, released) {
            (Flaw::CantRelease, Ok(Released { held: false, .. })) => {
                answer(index, Err(StoreError::permanent("no such lock")));
            }
            (_, released) => answer(index, released),
        };
        Box::pin(async move { self.memory.release(&self.read(locks), &answer).await })
    }
}

#[tokio::test]
async fn one_by_one_names_the_lock_that_failed() {
    let store = MemoryStore::new();
    let locks = ["a", "b"].map(|key| Lock::new(key, "token", Duration::from_secs(60)));
    let acquired = crate::store::one_by_one(&store, &locks, |lock| async {
        match lock.key {
            "a" => store.acquire(std::slice::from_ref(lock)).await,
            _ => Err(StoreError::foreign("a list")),
        }
    });
    assert_eq!(acquired.await.unwrap_err().index(), 1);
}

/// Only an unsettled error gives the retry a new token, which a late release can't free.
#[tokio::test]
async fn one_by_one_is_unsettled_after_a_failed_rollback() {
    let store = Flawed {
        flaw: Flaw::CantRelease,
        memory: Arc::default(),
        is_migrated: false.into(),
    };
    let locks = ["a", "b"].map(|key| Lock::new(key, "token", Duration::from_secs(60)));
    let refusal = Acquired::Refused(Refusal::by("another", Duration::from_secs(1)));

    for second in [Ok(refusal), Err(StoreError::transient("no connection"))] {
        // The first lock never reaches the store, so releasing it fails.
        let acquired = crate::store::one_by_one(&store, &locks, |lock| async {
            match lock.key {
                "a" => Ok(Acquired::Granted(Grant::default())),
                _ => second.clone(),
            }
        });
        assert!(acquired.await.unwrap_err().is_unsettled(), "{second:?}");
    }
}
