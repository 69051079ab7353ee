//! Tests how a lock manager copes with third-party stores that reply late, panic, or omit replies.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::time::sleep;

use super::*;
use crate::sim::here;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, MARK_SUFFIX, OnWaitEvent, Released, Renewed,
    Store, StoreError, Unsupported,
};
use crate::{FencingToken, MemoryStore, Severity};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Delays the reply to a call's first acquire attempt until the lock's ttl has passed.
    LateGrant,
    /// Panics in two out of three batches.
    Panics,
    /// Doesn't reply to two out of three batches.
    NoAnswers,
    /// Pauses the process between a renewal request and its reply.
    Paused,
    /// Fails to renew the first lock in a batch, and reports the others as lost.
    HalfLost,
    /// Renews only the first lock of a batch.
    HalfRenewed,
    /// Rejects every renewal that includes a result.
    RefusesResults,
    /// Keeps the lock held after the first release, and asks the caller to send the release again.
    /// This mimics a delayed acquire request that arrives after the release and takes the lock
    /// again.
    Unsettled,
    SilentQueue,
    /// Never replies to a result lookup, unless it is for a mark.
    SilentResults,
    /// Returns this fencing token for every lock.
    FixedToken(Option<FencingToken>),
}

#[derive(Debug)]
struct Faulty {
    memory: MemoryStore,
    fault: Fault,
    batches: AtomicUsize,
}

impl Faulty {
    fn answers(&self) -> bool {
        let is_spared = self.batches.fetch_add(1, Ordering::SeqCst) % 3 == 2;
        if self.fault == Fault::Panics && !is_spared {
            std::panic::resume_unwind(Box::new("on purpose"));
        }
        is_spared || self.fault != Fault::NoAnswers
    }
}

impl Store for Faulty {
    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }

    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        self.memory.check(lock)
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move {
            let mut answer = self.memory.acquire(locks).await;
            if let (Fault::FixedToken(token), Ok(Acquired::Granted(grant))) =
                (self.fault, &mut answer)
            {
                grant.fencing_token = token;
            }
            if self.fault == Fault::LateGrant && !locks[0].asked_before {
                sleep(locks[0].ttl * 2).await;
            }
            answer
        })
    }

    fn wait<'a>(
        &'a self,
        lock: Lock<'a>,
        report: OnWaitEvent<'a>,
    ) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        if self.fault == Fault::SilentQueue {
            Some(Box::pin(pending()))
        } else {
            self.memory.wait(lock, report)
        }
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        self.memory.replace_result(lock, old, new, keep)
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        if self.fault == Fault::SilentResults && !lock.key.ends_with(MARK_SUFFIX) {
            Box::pin(pending())
        } else {
            self.memory.result(lock)
        }
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        Box::pin(async move {
            if self.fault == Fault::HalfLost {
                answer(0, Err(StoreError::unanswered("on purpose")));
                (1..locks.len()).for_each(|index| answer(index, Ok(Renewed::Lost)));
            } else if self.fault == Fault::HalfRenewed {
                self.memory.renew(&locks[..1], answer).await;
            } else if self.fault == Fault::RefusesResults && locks[0].save.is_some() {
                answer(0, Err(StoreError::permanent("on purpose")));
            } else if self.fault == Fault::Paused {
                here().freeze(locks[0].ttl);
                tokio::task::yield_now().await;
                answer(0, Ok(Renewed::Extended));
            } else if self.answers() {
                self.memory.renew(locks, answer).await;
            }
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(async move {
            if self.fault == Fault::Unsettled && self.batches.fetch_add(1, Ordering::SeqCst) == 0 {
                let (held, settled) = (true, false);
                answer(0, Ok(Released { held, settled }));
            } else if self.answers() {
                self.memory.release(locks, answer).await;
            }
        })
    }
}

fn with(fault: Fault, script: impl AsyncFn(LockManager)) {
    scenario(async |_, _| {
        let store = Faulty {
            memory: MemoryStore::new(),
            fault,
            batches: AtomicUsize::new(0),
        };
        script(LockManager::builder().store(store).build().await.unwrap()).await;
    });
}

#[test]
fn an_acquire_attempt_fails_if_the_store_grants_the_lock_only_after_the_ttl_has_passed() {
    with(Fault::LateGrant, async |locks| {
        assert!(matches!(
            locks.lock("a").run(hang()).await,
            Err(LockError::Store { .. })
        ));
        assert!(
            locks
                .lock("b")
                .retry(1)
                .acquire()
                .await
                .unwrap()
                .lease()
                .is_held()
        );
    });
}

#[test]
fn renewal_and_release_are_retried_after_a_panic_or_a_missing_reply() {
    for fault in [Fault::Panics, Fault::NoAnswers] {
        with(fault, async |locks| {
            let guard = locks.lock("k").acquire().await.unwrap();
            sleep(ms(100_000)).await;
            assert!(guard.lease().is_held());
            drop(guard);
            drop(locks.lock("k").wait(ms(5_000)).acquire().await.unwrap());
        });
    }
}

#[test]
fn the_lock_is_lost_if_a_renewal_reply_arrives_after_expiry() {
    with(Fault::Paused, async |locks| {
        assert_eq!(
            loss(locks.lock("k").run(hang())).await.0,
            LostReason::Expired
        );
    });
}

#[test]
fn a_multi_key_call_reports_a_lost_lock_even_if_renewing_another_key_gets_no_reply() {
    with(Fault::HalfLost, async |locks| {
        assert_eq!(
            loss(locks.lock_all(["a", "b"]).run(hang())).await.0,
            LostReason::Gone
        );
    });
}

#[test]
fn a_queued_waiter_fails_with_busy_even_if_the_store_stops_replying() {
    with(Fault::SilentQueue, async |locks| {
        let _held = locks.lock("k").acquire().await.unwrap();
        let (_, second) = tokio::join!(
            locks.lock("k").wait(ms(900)).acquire(),
            locks.lock("k").wait(ms(100)).acquire()
        );
        assert!(second.unwrap_err().is_busy());
    });
}

#[cfg(feature = "idempotent")]
#[test]
fn an_unanswered_result_lookup_does_not_delay_a_waiter() {
    with(Fault::SilentResults, async |locks| {
        let request = || locks.lock("k").wait(ms(60_000));
        tokio::try_join!(
            request().run(work(ms(200))),
            request()
                .idempotent(ms(60_000))
                .name("work")
                .run(work(ms(0)))
        )
        .unwrap();
        assert_eq!(age(), ms(200));
    });
}

#[test]
fn diagnose_reports_fencing_tokens_that_do_not_increase() {
    for token in [Some(FencingToken::MAX), None] {
        with(Fault::FixedToken(token), async |locks| {
            let findings = locks.diagnose().await;
            let errors = findings
                .iter()
                .filter(|finding| finding.severity == Severity::Error);
            assert!(
                errors.map(|finding| finding.check).eq(["fencing"]),
                "{findings:#?}"
            );
        });
    }
}

#[test]
fn a_multi_key_lease_expires_if_only_some_of_its_locks_are_renewed() {
    with(Fault::HalfRenewed, async |locks| {
        let call = locks.lock_all(["a", "b"]).run(work(ms(30_000)));
        assert_eq!(loss(call).await.0, LostReason::Expired);
    });
}

#[cfg(feature = "idempotent")]
#[test]
fn a_nested_call_returns_after_one_command_timeout_if_the_store_rejects_its_result() {
    with(Fault::RefusesResults, async |locks| {
        let nested = locks
            .lock("k")
            .idempotent(ms(3_600_000))
            .name("work")
            .run(work(ms(0)));
        locks.lock("k").run(nested).await.unwrap();
        assert_eq!(age().as_secs(), 3);
    });
}

#[cfg(feature = "idempotent")]
#[test]
fn an_attempt_whose_result_is_rejected_lasts_as_long_as_its_detached_work() {
    with(Fault::RefusesResults, async |locks| {
        let mut detached = None;
        let function = async {
            detached = crate::Lease::current().unwrap().retain();
            Ok::<_, LockError>(())
        };
        let request = locks
            .lock("k")
            .ttl(ms(3_000))
            .idempotent(ms(5_000))
            .name("work");
        let request = request.at_most_once().keep_doubt(ms(3_600_000));
        request.run(function).await.unwrap();

        let store = locks.store();
        let has_ended = async || {
            let mark = store.result(Lock::new("k%distlock.mark", "", ms(0))).await;
            mark.unwrap().unwrap().contains(r#""state":"ended""#)
        };
        sleep(ms(60_000)).await;
        assert!(!has_ended().await);

        drop(detached);
        sleep(ms(10_000)).await;
        assert!(has_ended().await);
    });
}

#[test]
fn a_release_is_sent_again_if_the_store_asks_for_it() {
    with(Fault::Unsettled, async |locks| {
        locks.lock("k").run(work(ms(0))).await.unwrap();
        sleep(ms(100)).await;
        locks.lock("k").run(work(ms(0))).await.unwrap();
    });
}
