//! Tests suspending a lock and resuming it with a ticket.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use futures_util::future::join;
use tokio::time::{sleep, timeout};

use super::*;
use crate::Ticket;
use crate::sim::link::fault::{Fault, PlannedFault};
use crate::sim::link::{Link, Server};

/// How long a lock stays suspended. If the lock is free any earlier, it must have been released,
/// because it can't have expired.
const HOLD: Duration = ms(600_000);

async fn suspend(locks: &LockManager, duration: Duration) -> Ticket {
    let guard = locks.lock("k").acquire().await.unwrap();
    guard.suspend(duration).await.unwrap()
}

async fn resume(locks: &LockManager, ticket: &Ticket) -> Result<(), LockError> {
    locks.lock("k").resume(ticket).run(work(ms(0))).await
}

fn is_spent(outcome: &Result<(), LockError>) -> bool {
    matches!(outcome, Err(LockError::InvalidTicket { .. }))
}

#[test]
fn a_suspended_lock_lasts_exactly_as_long_as_requested() {
    scenario(async |locks, store| {
        for duration in [ms(100), ms(5_000), HOLD] {
            let ticket = suspend(&locks, duration).await;
            sleep(duration.saturating_sub(ms(2))).await;
            assert!(time_left(&store).await.is_some(), "{duration:?}");

            sleep(ms(4)).await;
            assert_eq!(time_left(&store).await, None, "{duration:?}");
            assert!(is_spent(&resume(&locks, &ticket).await));
        }
    });
}

#[test]
fn a_ticket_resumes_its_lock_only_once() {
    scenario(async |locks, _| {
        let ticket = suspend(&locks, HOLD).await;
        let guard = locks.lock("k").resume(&ticket).acquire().await.unwrap();
        assert!(is_spent(&resume(&locks, &ticket).await), "while it is held");

        guard.release().await.unwrap();
        assert!(
            is_spent(&resume(&locks, &ticket).await),
            "after its release"
        );
    });
}

#[test]
fn an_extension_counts_from_now_and_never_shortens_the_suspension() {
    scenario(async |locks, store| {
        let ticket = suspend(&locks, ms(5_000)).await;
        sleep(ms(4_000)).await;
        for duration in [HOLD, ms(100)] {
            locks.extend("k", &ticket, duration).await.unwrap();
            assert_eq!(time_left(&store).await, Some(HOLD));
        }

        sleep(HOLD + ms(2)).await;
        assert!(is_spent(&locks.extend("k", &ticket, HOLD).await));
        assert_eq!(time_left(&store).await, None);
    });
}

#[test]
fn a_cancelled_or_failed_extension_leaves_the_ticket_valid() {
    scenario(async |locks, store| {
        let ticket = suspend(&locks, HOLD).await;
        sleep(ms(1_000)).await;
        for has_arrived in [false, true] {
            drop_midway(&store, has_arrived, locks.extend("k", &ticket, HOLD)).await;
        }
        for fault in [TestStore::fail, TestStore::drop_replies] {
            fault(&store, 3);
            let error = locks.extend("k", &ticket, HOLD).await.unwrap_err();
            assert!(error.to_string().contains("extend lock `k`"), "{error}");
            sleep(ms(10_000)).await;
        }
        resume(&locks, &ticket).await.unwrap();
    });
}

#[test]
fn a_resumed_lock_uses_the_normal_ttl_and_is_renewed() {
    scenario(async |locks, store| {
        let ticket = suspend(&locks, HOLD).await;
        let body = async {
            assert_eq!(time_left(&store).await, Some(ms(30_000)));
            work(ms(100_000)).await
        };
        locks.lock("k").resume(ticket).run(body).await.unwrap();
        assert_eq!(time_left(&store).await, None);
    });
}

#[test]
fn suspending_a_lock_during_a_renewal_does_not_expire_it_early_or_report_it_as_lost() {
    for wait in [ms(0), ms(1_000)] {
        scenario(async |locks, store| {
            let guard = locks.lock("k").wait(wait).acquire().await.unwrap();
            let lease = guard.lease().clone();

            // The first renewal is sent after 5 to 10 s, so it arrives after 11 to 16 s.
            store.delay(ms(6_000));
            sleep(ms(10_500)).await;
            store.delay(ms(0));
            assert!(lease.remaining() < ms(19_500));
            guard.suspend(HOLD).await.unwrap();

            sleep(ms(60_000)).await;
            assert_eq!(time_left(&store).await, Some(ms(540_000)));
            assert!(lease.has_ended(), "{lease:?}");
        });
    }
}

#[test]
fn suspend_and_resume_retry_after_a_lost_reply() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        store.drop_replies(1);
        let ticket = guard.suspend(HOLD).await.unwrap();
        assert!((ms(3_000)..ms(3_100)).contains(&age()), "{:?}", age());

        sleep(ms(1_000)).await;
        store.drop_replies(1);
        resume(&locks, &ticket).await.unwrap();
        assert_eq!(time_left(&store).await, None);
    });
}

/// Suspending a lock replaces its token. If the requests fail, the lock is still held under the old
/// token. If only the replies are lost, it is held under the new token.
#[test]
fn a_failed_suspend_releases_the_lock_whether_or_not_the_request_reached_the_store() {
    for fault in [TestStore::fail, TestStore::drop_replies] {
        scenario(async |locks, store| {
            let guard = locks.lock("k").acquire().await.unwrap();
            fault(&store, 3);
            let error = guard.suspend(HOLD).await.unwrap_err();
            assert!(error.is_transient(), "{error}");
            assert!(error.to_string().contains("suspend lock `k`"), "{error}");

            sleep(ms(1_000)).await;
            assert_eq!(time_left(&store).await, None);
        });
    }
}

#[test]
fn a_cancelled_suspend_releases_the_lock_whether_or_not_the_request_reached_the_store() {
    for has_arrived in [false, true] {
        scenario(async |locks, store| {
            let guard = locks.lock("k").acquire().await.unwrap();
            drop_midway(&store, has_arrived, guard.suspend(HOLD)).await;
            assert_eq!(time_left(&store).await, None, "{has_arrived}");
        });
    }
}

#[test]
fn a_cancelled_resume_either_leaves_the_ticket_valid_or_releases_the_lock() {
    for has_arrived in [false, true] {
        scenario(async |locks, store| {
            let ticket = suspend(&locks, HOLD).await;
            sleep(ms(1_000)).await;
            drop_midway(&store, has_arrived, resume(&locks, &ticket)).await;

            assert_eq!(time_left(&store).await.is_none(), has_arrived);
            assert_eq!(is_spent(&resume(&locks, &ticket).await), has_arrived);
        });
    }
}

/// Drops `call` while either its request or the reply is in flight, and waits for the cleanup.
async fn drop_midway(store: &TestStore, has_arrived: bool, call: impl Future) {
    if has_arrived {
        store.drop_replies(1);
    } else {
        store.delay(ms(1_000));
    }
    assert!(timeout(ms(500), Box::pin(call)).await.is_err());

    store.delay(ms(0));
    sleep(ms(10)).await;
}

#[test]
fn a_ticket_survives_an_outage() {
    scenario(async |locks, store| {
        let ticket = suspend(&locks, HOLD).await;
        store.fail(u32::MAX);
        let error = resume(&locks, &ticket).await.unwrap_err();
        assert!(error.is_transient(), "{error}");

        store.fail(0);
        sleep(ms(5_000)).await;
        resume(&locks, &ticket).await.unwrap();
    });
}

#[test]
fn a_call_that_is_already_resuming_a_lock_still_runs_after_shutdown_starts() {
    scenario(async |locks, store| {
        let ticket = suspend(&locks, HOLD).await;
        store.delay(ms(1_000));
        let shutdown = async {
            sleep(ms(500)).await;
            locks.shutdown(ms(60_000)).await;
        };
        join(resume(&locks, &ticket), shutdown).await.0.unwrap();
        assert_eq!(time_left(&store).await, None);
    });
}

#[test]
fn suspending_a_lost_lock_fails() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        store.lose("k");
        assert!(guard.suspend(HOLD).await.unwrap_err().is_lost());
        assert_eq!(time_left(&store).await, None);
    });
}

#[test]
fn suspending_a_lock_fails_while_a_blocking_closure_keeps_it_held() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        let retention = guard.lease().retain();
        let error = guard.suspend(HOLD).await.unwrap_err();
        assert!(error.to_string().contains("spawn_blocking"), "{error}");

        sleep(ms(60_000)).await;
        assert!(time_left(&store).await.is_some());

        drop(retention);
        sleep(ms(10)).await;
        assert_eq!(time_left(&store).await, None);
    });
}

/// Whichever request fails, the work must start only once, and no lock may leak.
///
/// In one of the cases, the acquire request is delayed until after the lock has been suspended,
/// resumed and released.
#[test]
fn suspend_and_resume_survive_a_fault_in_any_request() {
    let late = (1..=8).map(Fault::Late);
    for fault in [Fault::Lost, Fault::Unanswered].into_iter().chain(late) {
        for request in 0..pass_on_a_lock(None) {
            pass_on_a_lock(Some((request, fault)));
        }
    }
}

/// Suspends and extends a lock, and lets two callers race to resume it. Returns the number of requests.
fn pass_on_a_lock(fault: Option<(usize, Fault)>) -> usize {
    let script = async {
        let server = Server::new(Process::new(9, 0.0));
        if let Some((request, fault)) = fault {
            server.fault.get_or_init(|| PlannedFault {
                request,
                fault,
                watched: "k",
                change: OnceLock::new(),
            });
        }
        let link = Link {
            server: server.clone(),
            lost: 0.0,
            late: 0.0,
            flaw: None,
            batches: None,
        };
        let builder = || LockManager::builder().store(link.clone()).ttl(HOLD);
        let issuer = builder().build().await.unwrap();
        let other = builder().build().await.unwrap();

        let guard = issuer.lock("k").retry(3).acquire().await.unwrap();
        let ticket = guard.suspend(HOLD).await.unwrap();
        other.extend("k", &ticket, HOLD).await.unwrap();
        let book = |locks: &LockManager| {
            let request = locks.lock("k").fencing_token(true).resume(&ticket);
            Box::pin(request.run(work(ms(10))))
        };
        let (first, second) = join(book(&issuer), book(&other)).await;
        assert!(
            first.is_ok() && is_spent(&second) || second.is_ok() && is_spent(&first),
            "{fault:?}: {first:?} and {second:?}"
        );

        sleep(ms(60_000)).await;
        let holders = server.step(|store| store.holders("k"));
        assert!(holders.is_empty(), "{fault:?}: left to {holders:?}");
        server.requests.load(Ordering::Relaxed)
    };
    run(0, || {
        Process::new(0, 0.0).enter(APPLICATION, || beside(script))
    })
}
