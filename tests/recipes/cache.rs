//! Tests the cache stampede recipe, with a fake cache that responds in 5 ms and a fake database
//! that responds in 1 s.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::fixture::*;

sample!("prevent-a-cache-stampede-1");

thread_local! {
    static CACHED: Cell<Option<u64>> = const { Cell::new(None) };
    static STORED: Cell<u64> = const { Cell::new(100) };
}

#[allow(clippy::module_inception, reason = "the recipe calls it `cache`")]
mod cache {
    use super::{CACHED, Duration, sleep};

    const LATENCY: Duration = Duration::from_millis(5);

    pub(super) async fn get(_product: u64) -> anyhow::Result<Option<u64>> {
        sleep(LATENCY).await;
        Ok(CACHED.get())
    }

    pub(super) async fn set(_product: u64, cents: u64) -> anyhow::Result<()> {
        sleep(LATENCY).await;
        CACHED.set(Some(cents));
        Ok(())
    }

    pub(super) async fn delete(_product: u64) -> anyhow::Result<()> {
        sleep(LATENCY).await;
        CACHED.set(None);
        Ok(())
    }
}

mod database {
    use super::{STORED, record, seconds};

    pub(super) async fn price(_product: u64) -> anyhow::Result<u64> {
        let cents = STORED.get();
        record("read");
        seconds(1).await;
        Ok(cents)
    }

    pub(super) async fn set_price(_product: u64, cents: u64) -> anyhow::Result<()> {
        STORED.set(cents);
        record("write");
        seconds(1).await;
        Ok(())
    }
}

/// Returns how long 600 concurrent calls take when spread over two instances of the service.
async fn stampede(call: impl AsyncFn(u64) -> anyhow::Result<u64>) -> Duration {
    let (store, locks) = start().await;
    let replicas = [locks, replica(&store).await];

    let begun = Instant::now();
    let calls = replicas.iter().cycle().take(600);
    let prices = try_join_all(calls.map(|locks| locks.scope(call(7)))).await;
    assert_eq!(prices.unwrap(), [100; 600]);
    assert_eq!(effects("read").len(), 1);
    println!("600 calls took {:?}", begun.elapsed());
    begun.elapsed()
}

/// Runs `change` while another call is refilling the cache. Returns the price that is served after
/// that call's saved result has expired.
async fn price_after(change: impl Future<Output = ()>) -> u64 {
    let (_, locks) = start().await;
    let change = async {
        until("read").await;
        change.await;
    };
    let (old, ()) = tokio::join!(locks.scope(price(7)), locks.scope(change));
    assert_eq!(old.unwrap(), 100);

    seconds(6).await;
    locks.scope(price(7)).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn all_waiting_calls_return_as_soon_as_the_cache_is_refilled() {
    assert!(stampede(price).await < Duration::from_millis(1_500));
}

/// The alternative without `idempotent`.
#[distributed_lock(key = "price:<product>", wait = "5s", max_hold = "1m", on_drop = finish)]
async fn read_again(product: u64) -> anyhow::Result<u64> {
    if let Some(cents) = cache::get(product).await? {
        return Ok(cents);
    }
    let cents = database::price(product).await?;
    cache::set(product, cents).await?;
    Ok(cents)
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_read_the_cache_one_at_a_time_if_the_refill_uses_a_plain_lock() {
    assert!(stampede(read_again).await > Duration::from_secs(3));
}

#[tokio::test(start_paused = true)]
async fn a_concurrent_cache_refill_does_not_undo_a_price_change() {
    record_log();
    let change = async { change_price(7, 200).await.unwrap() };
    assert_eq!(price_after(change).await, 200);
    assert_eq!([effects("WARN"), effects("ERROR")].concat(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_right_after_a_refill_does_not_serve_the_old_price() {
    let (_, locks) = start().await;
    assert_eq!(locks.scope(price(7)).await.unwrap(), 100);

    STORED.set(200);
    CACHED.set(None);
    assert_eq!(locks.scope(price(7)).await.unwrap(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_price_change_cancelled_while_waiting_for_the_lock_has_no_effect() {
    let change = drop_at(sleep(Duration::from_millis(100)), change_price(7, 200));
    assert_eq!((price_after(change).await, STORED.get()), (100, 100));
}

#[tokio::test(start_paused = true)]
async fn the_cache_is_invalidated_even_if_a_price_change_is_cancelled_midway() {
    let change = drop_at(until("write"), change_price(7, 200));
    assert_eq!(price_after(change).await, 200);
}

#[distributed_lock(key = "price:<product>", wait = "5s", on_drop = finish)]
async fn invalidate(product: u64) -> anyhow::Result<()> {
    cache::delete(product).await
}

#[tokio::test(start_paused = true)]
async fn flawed_write_outside_the_lock_leaves_a_stale_entry() {
    let change = async {
        STORED.set(200);
        drop_at(sleep(Duration::from_millis(100)), invalidate(7)).await;
    };
    assert_eq!(price_after(change).await, 100);
}
