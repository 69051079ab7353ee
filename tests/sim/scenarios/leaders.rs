//! Tests when a leader's terms begin and end.

use std::cell::RefCell;

use tokio::time::sleep;

use super::*;
use crate::OnLost;

/// Acts as the leader until a shutdown begins, and then spends one second cleaning up.
async fn lead(locks: &LockManager, terms: &RefCell<Vec<Duration>>) -> Option<Duration> {
    let task = |lease: crate::Lease| async move {
        terms.borrow_mut().push(age());
        lease.stopping().await;
        sleep(ms(1_000)).await;
        assert!(lease.is_held());
        age()
    };
    locks.lock("k").lead(task).await.unwrap()
}

async fn shut_down_at(time: Duration, locks: &LockManager) -> Duration {
    sleep(time.saturating_sub(age())).await;
    locks.shutdown(ms(10_000)).await;
    age()
}

#[test]
fn a_shutdown_hands_over_leadership_after_the_leader_cleans_up() {
    scenario(async |locks, store| {
        let (other, terms) = (manager(&store).await, RefCell::default());
        let next = async {
            sleep(ms(1)).await;
            lead(&other, &terms).await
        };
        let ended = tokio::join!(
            lead(&locks, &terms),
            shut_down_at(ms(5_000), &locks),
            next,
            shut_down_at(ms(9_000), &other)
        );
        assert_eq!(
            ended,
            (Some(ms(6_000)), ms(6_000), Some(ms(10_000)), ms(10_000))
        );
        assert_eq!(terms.take(), [ms(0), ms(6_000)]);
    });
}

#[test]
fn a_shutdown_stops_candidates_immediately_and_leaders_by_the_deadline() {
    scenario(async |locks, _| {
        let lead = async || {
            (
                locks.lock("k").lead(|_| hang()).await.unwrap().is_none(),
                age(),
            )
        };
        let ended = tokio::join!(lead(), lead(), shut_down_at(ms(100), &locks));
        assert_eq!(ended, ((true, ms(10_100)), (true, ms(100)), ms(10_100)));
        assert_eq!(lead().await, (true, ms(10_100)));
    });
}

#[test]
fn a_leader_campaigns_again_after_a_revocation_or_an_outage() {
    scenario(async |locks, store| {
        let terms = RefCell::default();
        let faults = async {
            sleep(ms(1)).await;
            locks.revoke("k").await.unwrap();
            sleep(ms(20_000)).await;
            store.fail(u32::MAX);
            sleep(ms(100_000)).await;
            store.fail(0);
            shut_down_at(ms(200_000), &locks).await
        };
        assert_eq!(
            tokio::join!(lead(&locks, &terms), faults).0,
            Some(ms(201_000))
        );
        let [_, revoked, outage] = terms.take()[..] else {
            panic!("not three terms")
        };
        assert!(
            (ms(6_000)..=ms(11_500)).contains(&revoked),
            "a renewal and a pause took {revoked:?}"
        );
        assert!((ms(120_001)..ms(120_500)).contains(&outage), "{outage:?}");
    });
}

#[test]
fn a_leader_task_is_restarted_if_it_returns_after_losing_its_lock() {
    scenario(async |locks, store| {
        let mut terms = 0;
        let task = |lease: crate::Lease| {
            terms += 1;
            let (terms, store) = (terms, &store);
            async move {
                if terms == 1 {
                    tokio::join!(lease.stopping(), async { store.lose("k") });
                }
                terms
            }
        };
        assert_eq!(
            locks
                .lock("k")
                .on_lost(OnLost::Finish)
                .lead(task)
                .await
                .unwrap(),
            Some(2)
        );
    });
}

#[test]
fn releasing_the_lock_completes_the_stopping_future() {
    scenario(async |locks, _| {
        let guard = locks.lock("k").acquire().await.unwrap();
        let lease = guard.lease().clone();
        tokio::join!(lease.stopping(), async { drop(guard) });
        assert!(lease.is_stopping());
    });
}

#[test]
fn lead_rejects_invalid_keys_and_the_wait_and_retry_options() {
    scenario(async |locks, _| {
        for request in [
            locks.lock("k").wait(ms(1)),
            locks.lock("k").retry(1),
            locks.lock(""),
        ] {
            let error = request.lead(|_| hang()).await.unwrap_err();
            assert!(
                matches!(
                    error,
                    LockError::InvalidOption { .. } | LockError::InvalidKey { .. }
                ),
                "{error}"
            );
        }
    });
}
