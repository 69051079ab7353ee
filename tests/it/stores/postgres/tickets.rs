//! Tests that suspending and resuming a lock works with open transactions, poolers and lost
//! replies.

use std::time::Duration;

use distlock::{LockError, postgres};
use harness::eventually::soon;
use harness::postgres::{Database, Pooler, Postgres};
use harness::proxy::{Proxy, Trip};
use harness::server::free_port;
use rstest::rstest;

use super::{client, locks};
use crate::calls::{FOREVER, acquire_and_release, hold};
use crate::fixture::{LONG, for_a_timeout};

#[rstest]
#[case::direct(Database::url)]
#[case::pooled(Database::pooled_url)]
#[tokio::test]
async fn an_open_transaction_blocks_resuming_a_lock_but_not_suspending_it(
    #[case] url: fn(&Database) -> String,
) {
    let database = Database::create().await;
    let url = url(&database);
    let (issuer, resumer) = (locks(&url).await, for_a_timeout(&url));
    let mut client = client(&database.url()).await;

    let guard = hold(issuer.lock("k")).await;
    let transaction = client.transaction().await.unwrap();
    postgres::hold(&transaction, guard.lease()).await.unwrap();
    let suspending = Box::pin(guard.suspend(FOREVER));
    let ticket = soon("the suspension", suspending).await.unwrap();

    let error = resumer
        .lock("k")
        .resume(&ticket)
        .acquire()
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error}");

    // The failed attempt never acquired the lock, so the ticket is still valid. Shut down `resumer`
    // before committing, because the shutdown waits until the timed-out request can no longer
    // succeed.
    resumer.shutdown(LONG).await;
    transaction.commit().await.unwrap();
    acquire_and_release(locks(&url).await.lock("k").resume(&ticket)).await;
}

#[tokio::test]
async fn the_table_stores_a_hash_instead_of_the_ticket() {
    let database = Database::create().await;
    let guard = hold(locks(&database.url()).await.lock("k")).await;
    let ticket = guard.suspend(FOREVER).await.unwrap();

    let row = "SELECT l::text FROM distlock_locks l WHERE expires > now() + interval '5 min'";
    let stored = format!("{:?}", database.query(row).await);
    assert!(
        stored.contains("-8d15-") && !stored.contains(ticket.as_ref()),
        "{stored}"
    );
}

#[tokio::test]
async fn suspending_and_resuming_survive_a_lost_request_or_reply() {
    let server = Postgres::start().await;
    let pooler = Pooler::start(&server).await;
    let proxy = Proxy::start_before(pooler.address(), free_port()).await;
    let locks = locks(&server.url_at(&proxy.address())).await;
    let transfer = "l.token IN ($2, $3)";

    for (trips, trip) in [(2, Trip::LoseReply(Duration::ZERO)), (4, Trip::Reset)] {
        let guard = hold(locks.lock("k")).await;
        proxy.arm(transfer, 0, trip);
        let ticket = guard.suspend(FOREVER).await.unwrap();

        proxy.arm(transfer, 0, trip);
        acquire_and_release(locks.lock("k").resume(&ticket)).await;
        proxy.tripped(trips).await;

        let again = locks.lock("k").resume(&ticket).acquire().await;
        assert!(
            matches!(again, Err(LockError::InvalidTicket { .. })),
            "{again:?}"
        );
    }
}
