//! Renewals over a connection to Redis that fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::calls::{Call, connect, sees_renewals, warm_up};
use harness::eventually::eventually;
use harness::proxy::{Proxy, Trip, Way};
use harness::server::Server;

const TTL: Duration = Duration::from_secs(3);

async fn one_failed_renewal_is_no_loss(trip: Trip) {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = connect(&link.url()).await;
    // The second time in the same process shows that no stale entry keeps the key from being renewed.
    for round in 1..=2 {
        let call = Call::holding(&manager, "k", TTL).await;
        link.arm("eval", 0, trip);
        link.tripped(round).await;
        sees_renewals(&server, "k", 2).await;
        let outcome = call.finished().await;
        assert!(outcome.is_ok(), "round {round}: one renewal failed by {trip:?}, and the call with it: {outcome:?}");
    }
}

#[tokio::test]
async fn a_renewal_whose_connection_is_reset_is_tried_again() {
    one_failed_renewal_is_no_loss(Trip::Reset).await;
}

#[tokio::test]
async fn a_renewal_that_never_arrives_is_tried_again() {
    one_failed_renewal_is_no_loss(Trip::Silence).await;
}

#[tokio::test]
async fn a_renewal_whose_reply_is_lost_is_tried_again() {
    one_failed_renewal_is_no_loss(Trip::LoseReply(Duration::ZERO)).await;
}

/// A link lets the replies through just when leases end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_lease_that_ends_is_told_of_also_when_answers_come_at_its_very_end() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = connect(&link.url()).await;
    warm_up(&manager).await;
    let mut silent = 0;
    for round in 0..2 {
        let told = Arc::new(AtomicUsize::new(0));
        let begin = Instant::now();
        let mut acquiring = tokio::task::JoinSet::new();
        for number in 0..600 {
            let manager = manager.clone();
            acquiring.spawn(async move {
                manager
                    .lock(format!("{round}/{number}"))
                    .ttl(Duration::from_secs(1))
                    .retry(100)
                    .acquire()
                    .await
                    .unwrap()
            });
        }
        let guards = acquiring.join_all().await;
        link.hold(Way::Replies);
        let mut waiting = Vec::new();
        for guard in &guards {
            let (lease, told) = (guard.lease().clone(), told.clone());
            waiting.push(tokio::spawn(async move {
                lease.lost().await;
                told.fetch_add(1, Ordering::SeqCst);
            }));
        }
        // The moment is the fault: at the end of the leases.
        tokio::time::sleep_until((begin + Duration::from_secs(1)).into()).await;
        link.pass();
        tokio::time::sleep(Duration::from_secs(2)).await; // for the losses to be told
        // `remaining` looks without touching.
        let untold = guards
            .iter()
            .zip(&waiting)
            .filter(|(guard, wait)| guard.lease().remaining().is_zero() && !wait.is_finished());
        let untold = untold.count();
        silent += untold;
        for wait in waiting {
            wait.abort();
        }
        drop(guards);
        eventually("the server to be empty", async || server.dbsize().await == 0).await;
    }
    assert_eq!(silent, 0, "leases are over and nobody who waits for that was told, a second later");
}
