//! Tests that the lock and its alternatives all prevent overselling when thirty reservations
//! compete for ten items.

use distlock::FencingToken;
use futures_util::future::join_all;
use order_service::alternatives::{by_row_lock, by_script, by_statement, by_version, stock_key};
use order_service::error::Error;
use order_service::store::Store;
use redis::AsyncCommands as _;
use redis::AsyncConnectionConfig;
use serde_json::json;

use crate::harness::{Kind, SOON, World};

const SKU: &str = "socks";

/// Makes thirty concurrent reservations, and asserts that exactly ten of them get one item each.
async fn ten_of_thirty_get_one(reserve: impl AsyncFn() -> Result<i64, Error>) {
    let outcomes = join_all((0..30).map(|_| reserve())).await;
    let mut left: Vec<i64> = outcomes
        .iter()
        .filter_map(|outcome| outcome.as_ref().ok().copied())
        .collect();
    left.sort_unstable();
    assert_eq!(
        left,
        (0..10).collect::<Vec<_>>(),
        "not everybody who got one got another one: {outcomes:?}"
    );
    let refused = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Err(Error::NotEnough(_))))
        .count();
    assert_eq!(refused, 20, "some failed otherwise: {outcomes:?}");
}

#[tokio::test]
async fn stock_is_never_oversold() {
    let world = World::new(Kind::Servers, "").await;
    let (one, other) = (world.serve("").await, world.serve("").await);
    let store = Store::open(&world.database()).await.unwrap();

    store.set_stock(SKU, 10, FencingToken::MIN).await.unwrap();
    let instances = [&one, &other];
    let turn = std::sync::atomic::AtomicUsize::new(0);
    ten_of_thirty_get_one(async || {
        let instance = instances[turn.fetch_add(1, std::sync::atomic::Ordering::Relaxed) % 2];
        let reply = instance
            .post_at_last(&format!("/stock/{SKU}/reserve"), &json!({ "count": 1 }))
            .await;
        assert!(
            reply.status == 200 || reply.body["kind"] == "not_enough",
            "{reply:?}"
        );
        reply.body["left"].as_i64().ok_or(Error::NotEnough("stock"))
    })
    .await;
    assert_eq!(one.get(&format!("/stock/{SKU}")).await.body["count"], 0);

    store
        .set_stock("by_version", 10, FencingToken::MIN)
        .await
        .unwrap();
    ten_of_thirty_get_one(async || by_version(&store, "by_version", 1).await).await;
    assert_eq!(store.stock("by_version").await.unwrap(), 0);

    store
        .set_stock("by_row_lock", 10, FencingToken::MIN)
        .await
        .unwrap();
    ten_of_thirty_get_one(async || by_row_lock(&store, "by_row_lock", 1).await).await;
    assert_eq!(store.stock("by_row_lock").await.unwrap(), 0);

    store
        .set_stock("by_statement", 10, FencingToken::MIN)
        .await
        .unwrap();
    ten_of_thirty_get_one(async || by_statement(&store, "by_statement", 1).await).await;
    assert_eq!(store.stock("by_statement").await.unwrap(), 0);

    let patient = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(SOON))
        .set_response_timeout(Some(SOON));
    let client = redis::Client::open(world.redis().url()).unwrap();
    let redis = client
        .get_multiplexed_async_connection_with_config(&patient)
        .await
        .unwrap();
    let mut connection = redis.clone();
    let (): () = connection.set(stock_key(SKU), 10).await.unwrap();
    ten_of_thirty_get_one(async || by_script(&redis, SKU, 1).await).await;
    let left: i64 = connection.get(stock_key(SKU)).await.unwrap();
    assert_eq!(left, 0);
}

#[tokio::test]
async fn the_stock_level_cannot_be_set_while_the_item_is_locked() {
    let world = World::new(Kind::Servers, "").await;
    let customer = world.serve("--wait 1s").await;
    let locks = world.locks().await;
    let guard = locks.lock(format!("stock:{SKU}")).acquire().await.unwrap();
    let refused = customer
        .post("/stock", &json!({ "sku": SKU, "count": 10 }))
        .await;
    assert!(
        refused.body["kind"] == "busy" || refused.body["kind"] == "lock",
        "{refused:?}"
    );
    assert_eq!(customer.get(&format!("/stock/{SKU}")).await.status, 404);
    guard.release().await.unwrap();
    assert_eq!(
        customer
            .post_at_last("/stock", &json!({ "sku": SKU, "count": 10 }))
            .await
            .status,
        201
    );
}
