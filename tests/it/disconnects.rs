//! An axum service in two processes, whose clients disconnect at random moments and retry.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use distlock::{LockError, distributed_lock};
use futures_util::{StreamExt, stream};
use harness::process::{Child, emit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::fixture::{Fixture, LONG, connect};

const ORDERS: u64 = 1_000;
const PROVIDER_MILLIS: u64 = 100;

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn on_redis() {
    each_order_is_charged_once(&Fixture::redis().await).await;
}

#[cfg(feature = "postgres")]
mod postgres {
    #[tokio::test]
    async fn each_order_is_charged_once() {
        super::each_order_is_charged_once(&super::Fixture::postgres().await).await;
    }
}

async fn each_order_is_charged_once(store: &Fixture) {
    let start = async || Child::spawn("disconnects: serve", &[&store.url]).await;
    let services = [start().await, start().await];
    let addresses = [services[0].event("listening").await, services[1].event("listening").await];
    let customers = stream::iter(0..ORDERS).map(|order| impatient_customer(order, &addresses));
    let receipts: BTreeSet<String> = customers.buffer_unordered(25).collect().await;
    let mut log = String::new();
    for service in services {
        service.end_input();
        log += &service.wait().await.output;
    }
    let charges: Vec<_> = log.lines().filter_map(|line| line.strip_prefix("charge of ")).map(str::to_owned).collect();
    let abandoned = log.matches("the client has left").count();
    println!("{ORDERS} orders, {} charges, {abandoned} handlers dropped during a charge", charges.len());
    assert_eq!(charges.len() as u64, ORDERS);
    assert_eq!(receipts, charges.into_iter().collect());
    assert!(abandoned > 0, "no handler was dropped during a charge");
}

/// Hangs up one to three times, and then waits for the receipt.
async fn impatient_customer(order: u64, addresses: &[String; 2]) -> String {
    let mut random = fastrand::Rng::with_seed(order);
    for _ in 0..random.u8(1..=3) {
        let patience = Duration::from_millis(random.u64(..PROVIDER_MILLIS * 3 / 2));
        let _ = timeout(patience, request(order, &addresses[random.usize(..2)])).await;
    }
    request(order, &addresses[random.usize(..2)]).await
}

async fn request(order: u64, address: &str) -> String {
    let (mut socket, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
    let request = format!("POST /{order} HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.read_to_string(&mut response).await.unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn serve(arguments: &[&str]) {
    let locks = connect(arguments[0]).await;
    locks.install().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    emit("listening", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, Router::new().route("/{order}", post(handler))).into_future());
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await.unwrap();
    locks.shutdown(LONG).await;
}

async fn handler(Path(order): Path<u64>) -> String {
    let (handler, _is_alive) = oneshot::channel();
    pay(order, handler).await.unwrap()
}

#[distributed_lock(key = "order:<order>", wait = LONG, idempotent = "24h", on_drop = finish)]
async fn pay(order: u64, handler: oneshot::Sender<()>) -> Result<String, LockError> {
    let receipt = format!("order {order}: {}", uuid::Uuid::new_v4());
    println!("charge of {receipt}");
    // The provider has charged, and takes its time to say so.
    sleep(Duration::from_millis(PROVIDER_MILLIS)).await;
    if handler.is_closed() {
        println!("the client has left");
    }
    Ok(receipt)
}
