//! Wraps a client's store to log its requests to the journal. The wrapper can also simulate a bug
//! in the store (a *planted* bug), to verify that the checks detect it.

use std::sync::Arc;
use std::time::Duration;

use distlock::FencingToken;
use distlock::store::{
    Acquired, Answer, Boxed, Finding, Holder, Lock, LockStatus, Lost, OnWaitEvent, Pages, Released,
    Renewed, Store, StoreError, Unsupported,
};
use harness::inspect;
use redis::{Cmd, Value, cmd};

use super::{MARK, job};
use crate::journal::Journal;
use crate::scale::scaled;
use crate::settings::Plant;
use crate::timestamp::Timestamp;

/// Forwards every request to the real store, unless a deliberately planted bug changes it. Records
/// granted locks, saved results and slow releases in the journal.
#[derive(Debug)]
pub(super) struct ClientStore {
    pub(super) store: Arc<dyn Store>,
    pub(super) journal: Journal,
    /// The client's number.
    pub(super) client: String,
    pub(super) planted: Option<Planted>,
}

/// The timeout for the requests that a planted bug sends directly to the server. A healthy server
/// responds well within it.
const PLANT_TIMEOUT: Duration = Duration::from_millis(500);

/// Releases that take longer than this are recorded in the journal.
const SLOW: Duration = Duration::from_millis(100);

/// A deliberately planted bug, which shows whether the checks can detect a violation.
#[derive(Debug)]
pub(super) struct Planted {
    pub(super) plant: Plant,
    /// The URL of the lock server. Some planted bugs use it to send commands that a correct store
    /// would never send.
    pub(super) server: String,
}

impl Planted {
    /// Deletes locks without checking who holds them. Skips any lock whose release also saves a
    /// result, because deleting those first would stop results from ever being saved.
    async fn delete(&self, locks: &[Lock<'_>]) {
        for Lock { key, .. } in locks.iter().filter(|lock| lock.save.is_none()) {
            let sql =
                format!("UPDATE distlock_locks SET expires = '-infinity' WHERE key = '{key}'");
            self.run(cmd("DEL").arg(format!("lock:{{{key}}}")), &sql)
                .await;
        }
    }

    /// Saves results without checking that the caller still holds the lock.
    async fn save(&self, locks: &[Lock<'_>]) {
        for (Lock { key, .. }, save) in locks.iter().filter_map(|lock| Some((lock, lock.save?))) {
            let (result, seconds) = (save.result, save.keep.as_secs());
            let sql = format!(
                "INSERT INTO distlock_results VALUES ('{key}', '{result}', now() + interval '{seconds} s')
                    ON CONFLICT (key) DO UPDATE SET result = excluded.result"
            );
            let name = format!("lock:{{{key}}}:result");
            self.run(
                cmd("SET").arg(name).arg(result).arg("EX").arg(seconds),
                &sql,
            )
            .await;
        }
    }

    /// Sends `command` to Redis, or `sql` to PostgreSQL. Errors are ignored, because the normal
    /// request that follows will report any problem with the server.
    #[cfg_attr(
        not(feature = "postgres"),
        expect(unused_variables, reason = "only PostgreSQL takes SQL")
    )]
    async fn run(&self, command: &Cmd, sql: &str) {
        let run = async {
            if self.server.starts_with("postgres:") {
                #[cfg(feature = "postgres")]
                let _ = harness::postgres::query_at(&self.server, sql).await;
            } else {
                let _ = inspect::query_at::<Value>(self.server.clone(), command.clone()).await;
            }
        };
        let _ = tokio::time::timeout(PLANT_TIMEOUT, run).await;
    }
}

impl ClientStore {
    fn has(&self, plant: Plant) -> Option<&Planted> {
        self.planted
            .as_ref()
            .filter(|planted| planted.plant == plant)
    }

    /// Shortens the lock's ttl if [`Plant::ShortLease`] is planted.
    fn with_planted_ttl<'a>(&self, mut lock: Lock<'a>) -> Lock<'a> {
        if self.has(Plant::ShortLease).is_some() {
            lock.ttl = lock.ttl * 9 / 10;
        }
        lock
    }

    fn with_planted_ttls<'a>(&self, locks: &[Lock<'a>]) -> Vec<Lock<'a>> {
        locks
            .iter()
            .map(|lock| self.with_planted_ttl(*lock))
            .collect()
    }

    /// Saves the results before a renewal or a release, if [`Plant::SaveWithoutCheck`] is planted.
    async fn save_without_check(&self, locks: &[Lock<'_>]) {
        if let Some(planted) = self.has(Plant::SaveWithoutCheck) {
            planted.save(locks).await;
        }
    }

    fn note_grant(&self, locks: &[Lock<'_>], answer: &Result<Acquired, StoreError>) {
        if let Ok(Acquired::Granted(_)) = answer {
            for lock in locks {
                self.journal
                    .note(&self.client, &format!("acquired {}", lock.key));
            }
        }
    }

    /// Logs a release to the journal if it was slow. This also covers renewals that save a result.
    /// Such a renewal happens when a release failed to save the result, and the lock stays in the
    /// store until the renewal completes.
    fn note_if_slow(&self, lock: &Lock<'_>, began: Timestamp) {
        if Timestamp::now() - began > scaled(SLOW) {
            self.journal
                .note(&self.client, &format!("slow {} {began}", lock.token));
        }
    }

    /// Logs a release to the journal if the lock might still be held afterwards. That can happen if
    /// the release failed, or if an earlier, delayed request could still acquire the lock.
    fn note_if_open(
        &self,
        lock: &Lock<'_>,
        released: &Result<Released, StoreError>,
        began: Timestamp,
    ) {
        let word = match released {
            Ok(Released { settled: true, .. }) => return,
            Ok(_) => "unsettled",
            Err(_) => "unreleased",
        };
        let line = format!("{word} {} {} {began}", lock.key, lock.token);
        self.journal.note(&self.client, &line);
    }

    fn note(&self, lock: &Lock<'_>, is_held: bool) {
        if is_held && lock.save.is_some() {
            self.journal
                .note(&self.client, &format!("saved {} {}", lock.key, lock.token));
        }
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default would hide what the real store does"
)]
impl Store for ClientStore {
    harness::forward_store!(store: result);
    harness::forward_store!(store: check, connect, disconnect, capabilities, usable_capabilities, ping, migrate);
    harness::forward_store!(store: fencing_token, forget, status, list, list_results, revoke_token, diagnose, run_in_background);

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move {
            let answer = self.store.acquire(&self.with_planted_ttls(locks)).await;
            self.note_grant(locks, &answer);
            answer
        })
    }

    fn wait<'a>(
        &'a self,
        lock: Lock<'a>,
        report: OnWaitEvent<'a>,
    ) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        let waiting = self.store.wait(self.with_planted_ttl(lock), report)?;
        Some(Box::pin(async move {
            let answer = waiting.await;
            self.note_grant(&[lock], &answer);
            answer
        }))
    }

    fn transfer<'a>(
        &'a self,
        from: &'a str,
        lock: Lock<'a>,
    ) -> Boxed<'a, Result<bool, StoreError>> {
        Box::pin(async move {
            let transfer = self.store.transfer(from, self.with_planted_ttl(lock));
            let is_held = transfer.await?;
            if is_held {
                self.journal
                    .note(&self.client, &format!("acquired {}", lock.key));
            }
            Ok(is_held || self.has(Plant::TransferWithoutCheck).is_some())
        })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        let ignores_errors = self.has(Plant::RenewalErrorIgnored).is_some();
        Box::pin(async move {
            self.save_without_check(locks).await;
            let began = Timestamp::now();
            let answer = |index: usize, renewed: Result<_, _>| {
                self.note(&locks[index], matches!(renewed, Ok(Renewed::Extended)));
                if locks[index].save.is_some() {
                    self.note_if_slow(&locks[index], began);
                }
                answer(
                    index,
                    if ignores_errors {
                        Ok(renewed.unwrap_or(Renewed::Extended))
                    } else {
                        renewed
                    },
                );
            };
            self.store
                .renew(&self.with_planted_ttls(locks), &answer)
                .await;
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(async move {
            if let Some(planted) = self.has(Plant::ReleaseWithoutCheck) {
                planted.delete(locks).await;
            }
            self.save_without_check(locks).await;
            for lock in locks
                .iter()
                .filter(|lock| lock.save.is_none() && lock.key.starts_with("order:"))
            {
                self.journal
                    .note(&self.client, &format!("settled {}", lock.token));
            }
            let began = Timestamp::now();
            let answer = |index: usize, released: Result<Released, _>| {
                self.note(
                    &locks[index],
                    matches!(released, Ok(Released { held: true, .. })),
                );
                self.note_if_slow(&locks[index], began);
                self.note_if_open(&locks[index], &released, began);
                answer(index, released);
            };
            self.store.release(locks, &answer).await;
        })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        // Record the skipped runs before sending the request, because the client may be killed
        // before the reply arrives.
        for key in job::new_skips(old, new) {
            self.journal.note(&self.client, &format!("skipped {key}"));
        }
        let replacing = self.store.replace_result(lock, old, new, keep);
        if self.has(Plant::MarkNotRead).is_some() && lock.key.ends_with(MARK) {
            return Box::pin(async move { replacing.await.map(|_| old.map(str::to_owned)) });
        }
        replacing
    }
}

#[cfg(test)]
mod tests {
    use distlock::MemoryStore;
    use distlock::store::Save;
    use distlock::test_util::TestStore;

    use super::*;
    use crate::history::{Event, What, read};

    /// Without these journal entries, the `results` check would miss violations, and the
    /// `exclusion` check would report false ones.
    #[tokio::test]
    async fn lock_acquisitions_and_releases_are_recorded_in_the_journal() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (store, journal) = (Arc::new(MemoryStore::new()), Journal::open(file.path()));
        let store = ClientStore {
            store,
            journal,
            client: "1".to_owned(),
            planted: None,
        };
        let ttl = Duration::from_secs(600);
        for (token, save) in [
            ("a", None),
            (
                "b",
                Some(Save {
                    result: "receipt",
                    keep: ttl,
                    late: false,
                }),
            ),
        ] {
            let mut lock = Lock::new("order:1", token, ttl);
            let answer = if save.is_some() {
                store.wait(lock, &|_| ()).unwrap().await
            } else {
                store.acquire(&[lock]).await
            };
            assert!(matches!(answer, Ok(Acquired::Granted(_))));
            assert!(matches!(
                store.acquire(&[Lock::new("order:1", "c", ttl)]).await,
                Ok(Acquired::Refused(_))
            ));
            lock.save = save;
            store.release(&[lock], &|_, _| ()).await;
        }

        let events = read(&std::fs::read_to_string(file.path()).unwrap());
        let expected = [
            What::Acquired("order:1".to_owned()),
            What::Settled {
                token: "a".to_owned(),
            },
            What::Acquired("order:1".to_owned()),
            What::Saved {
                key: "order:1".to_owned(),
                token: "b".to_owned(),
            },
        ];
        let journaled = events.into_iter().map(|event| event.what);
        assert_eq!(
            journaled
                .filter(|what| !matches!(what, What::SlowRelease { .. }))
                .collect::<Vec<_>>(),
            expected
        );
    }

    #[tokio::test]
    async fn a_slow_renewal_that_saves_a_result_is_recorded_as_a_slow_release() {
        let (file, slow) = (tempfile::NamedTempFile::new().unwrap(), TestStore::new());
        slow.delay(2 * SLOW);
        let journal = Journal::open(file.path());
        let store = ClientStore {
            store: Arc::new(slow),
            journal,
            client: "1".to_owned(),
            planted: None,
        };
        let ttl = Duration::from_secs(600);
        for (token, save) in [
            ("renews", None),
            (
                "saves",
                Some(Save {
                    result: "receipt",
                    keep: ttl,
                    late: false,
                }),
            ),
        ] {
            let mut lock = Lock::new("order:1", token, ttl);
            lock.save = save;
            store.renew(&[lock], &|_, _| ()).await;
        }

        let events = read(&std::fs::read_to_string(file.path()).unwrap());
        assert!(
            matches!(&events[..], [Event { what: What::SlowRelease { token, .. }, .. }] if token == "saves")
        );
    }
}
