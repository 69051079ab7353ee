//! Tests that a buyer keeps the seat if `confirm` is interrupted. Pass `--show-output` to see how many
//! seats a rival got, also with a `confirm` that resumes the lock before it sells.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::SystemTime;

use distlock::test_util::{crash_at_each_await, follow_tokio_clock};

use super::*;

const REJECT_SALES: &str = "ALTER TABLE sales ADD CONSTRAINT rejects CHECK (false)";

async fn resume_and_sell(seat: &str, ticket: &str) -> Result<(), SeatError> {
    let sale = async { Ok(sell(&pool(), seat, 1).await?) };
    let request = locks().lock(key!("seat:<seat>")?).resume(ticket);
    request.run(sale).await
}

async fn recipe(seat: &str, ticket: &str) -> Result<(), SeatError> {
    confirm(&locks(), &pool(), seat, 1, ticket).await
}

/// Drops `call` when it has to wait for the `waits`-th time, as a server does after a hang-up.
async fn hang_up(waits: u32, call: impl Future) {
    let (mut call, mut waited) = (pin!(call), 0);
    poll_fn(|cx| {
        waited += 1;
        if call.as_mut().poll(cx).is_ready() || waited >= waits {
            return Poll::Ready(());
        }
        Poll::Pending
    })
    .await;
}

/// Confirms `seats` holds with `confirm`, and returns how many of them a rival can hold afterwards.
async fn lost_seats(seats: u32, confirm: impl AsyncFn(u32, &str, &str)) -> u32 {
    let mut lost = 0;
    for number in 0..seats {
        let seat = uuid::Uuid::new_v4().to_string();
        let ticket = new_ticket(locks(), pool(), seat.clone()).await.unwrap();
        confirm(number, &seat, ticket.as_ref()).await;

        // A dropped call releases its lock in the background.
        let is_settled = async || {
            let holders = locks()
                .status(format!("seat:{seat}"))
                .await
                .unwrap()
                .holders;
            holders.iter().all(distlock::store::Holder::is_suspended)
        };
        eventually("the release", is_settled).await;
        lost += u32::from(new_ticket(locks(), pool(), seat).await.is_ok());
    }
    lost
}

/// Runs a table's row for the recipe and for the flawed `confirm`.
async fn compare(row: &str, seats: u32, waits: fn(u32) -> u32) {
    let old = lost_seats(seats, async |number, seat, ticket| {
        hang_up(waits(number), resume_and_sell(seat, ticket)).await;
    });
    let old = old.await;
    let new = lost_seats(seats, async |number, seat, ticket| {
        hang_up(waits(number), recipe(seat, ticket)).await;
    });
    report(row, seats, old, new.await);
}

fn report(row: &str, seats: u32, old: u32, new: u32) {
    println!("| {row} | resuming first: {old} of {seats} | the recipe: {new} of {seats} |");
    assert!(old > 0, "the interruptions are harmless");
    assert_eq!(new, 0);
}

#[tokio::test]
async fn a_hang_up_during_confirm_does_not_give_the_seat_away() {
    with_tables(&[SALES], compare("a quick hang-up", 40, |it| 1 + it % 4)).await;
}

#[tokio::test]
async fn a_hang_up_while_the_database_is_slow_does_not_give_the_seat_away() {
    // The statement is cancelled in the end, as it would be by a statement timeout.
    let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
                    AS 'BEGIN PERFORM pg_sleep(0.1); RAISE query_canceled; END';
                CREATE TRIGGER slow BEFORE INSERT ON sales FOR EACH ROW EXECUTE FUNCTION slow()";
    with_tables(&[SALES, slow], async {
        let patience = Duration::from_millis(30);
        let old = lost_seats(8, async |_, seat, ticket| {
            _ = tokio::time::timeout(patience, resume_and_sell(seat, ticket)).await;
        });
        let old = old.await;
        let new = lost_seats(8, async |_, seat, ticket| {
            _ = tokio::time::timeout(patience, recipe(seat, ticket)).await;
        });
        report("a slow database", 8, old, new.await);
    })
    .await;
}

#[tokio::test]
async fn a_database_error_does_not_give_the_seat_away() {
    let row = compare("a database error", 8, |_| u32::MAX);
    with_tables(&[SALES, REJECT_SALES], row).await;
}

/// The sale is a single statement, so a crashed call leaves no transaction behind.
#[tokio::test]
async fn a_buyer_can_confirm_again_after_a_crash_at_any_point() {
    let database = harness::postgres::Database::create().await;
    database.run(SALES).await;
    follow_tokio_clock(SystemTime::now());

    crash_at_each_await(async |store| {
        // The crashed call never returns its connection, so each process has its own pool.
        let connect = async || PgPool::connect(&database.url()).await.unwrap();
        let (first, second) = (connect().await, connect().await);
        let locks = LockManager::builder()
            .store(store.clone())
            .build()
            .await
            .unwrap();
        let seat = uuid::Uuid::new_v4().to_string();
        let ticket = new_ticket(locks.clone(), second.clone(), seat.clone())
            .await
            .unwrap();

        let (seat, ticket) = (&seat, ticket.as_ref());
        store
            .crash(async |locks| confirm(&locks, &first, seat, 1, ticket).await)
            .await;

        new_ticket(locks.clone(), second.clone(), seat.clone())
            .await
            .unwrap_err();
        confirm(&locks, &second, seat, 1, ticket).await.unwrap();
        second.close().await;
    })
    .await;
}
