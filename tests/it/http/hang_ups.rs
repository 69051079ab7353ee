//! Tests what happens when clients disconnect from real axum and tonic servers, and the servers
//! receive SIGTERM.

pub(crate) mod servers;
mod grpc;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distlock::LockManager;
use futures_util::{StreamExt, stream};
use harness::process::Child;
use harness::server::Server;
use redis::AsyncCommands;
use redis::aio::MultiplexedConnection;
use rstest::rstest;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use self::servers::{CHARGE_TIME, connect_to_provider};

const CLIENTS: usize = 1_000;
const CLIENTS_AT_ONCE: usize = 100;

/// A server process.
struct Shop {
    child: Child,
    protocol: &'static str,
    address: String,
}

impl Shop {
    async fn start(protocol: &'static str, layer: &str, provider: &str, redis: &Server) -> Shop {
        let arguments = [protocol, layer, provider, &redis.url()];
        let child = Child::spawn("hang-ups: serve", &arguments).await;
        Shop {
            address: child.event("listening").await,
            protocol,
            child,
        }
    }

    /// Sends a payment request over a new connection, which closes if the future is dropped.
    /// Returns whether the response is a receipt.
    async fn pay(&self, order: usize) -> bool {
        if self.protocol == "tonic" {
            return grpc::pay(&self.address, order).await.is_some();
        }

        let request = format!("POST /{order} HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\r\n");
        let mut response = String::new();
        let exchange = async {
            let mut socket = TcpStream::connect(&self.address).await?;
            socket.write_all(request.as_bytes()).await?;
            socket.read_to_string(&mut response).await
        };
        exchange.await.is_ok() && response.starts_with("HTTP/1.1 200")
    }

    fn terminate(&self) {
        let id = Pid::from_raw(self.child.id().try_into().unwrap()).unwrap();
        kill_process(id, Signal::TERM).unwrap();
    }
}

/// How many times the charge for one order was started, completed and booked.
#[derive(Debug, PartialEq)]
struct Steps {
    begun: u32,
    charged: u32,
    booked: u32,
}

async fn steps_of_all_orders(redis: &Server) -> Vec<Steps> {
    let mut provider = connect_to_provider(&redis.url()).await;

    let mut all = Vec::new();
    for order in 0..CLIENTS {
        let keys = ["begun", "charged", "booked"].map(|step| format!("{step}:{order}"));
        let counts: [Option<u32>; 3] = provider.mget(&keys).await.unwrap();
        let [begun, charged, booked] = counts.map(|count| count.unwrap_or(0));
        all.push(Steps {
            begun,
            charged,
            booked,
        });
    }
    all
}

/// Waits until the client that pays for `order` should disconnect.
async fn patience(order: usize, mut provider: MultiplexedConnection) {
    // Half of the clients start their timer only when their charge begins. Otherwise, on a slow
    // machine, all clients might disconnect before any charge begins.
    let begun = format!("begun:{order}");
    while order.is_multiple_of(2) && !provider.exists::<_, bool>(&begun).await.unwrap() {
        sleep(CHARGE_TIME / 4).await;
    }

    let share = fastrand::Rng::with_seed(order as u64).f64();
    sleep(CHARGE_TIME.mul_f64(1.5 * share)).await;
}

/// Disconnects each client at a random moment, and returns the number of keys that are left in
/// doubt. The first server receives SIGTERM once half of the clients have started. The second
/// server receives SIGTERM after the last client is done.
async fn hang_up(protocol: &'static str, layer: &str, redis: &Server) -> usize {
    let first = Shop::start(protocol, layer, "stalled", redis).await;
    let second = Shop::start(protocol, layer, "stalled", redis).await;
    let provider = connect_to_provider(&redis.url()).await;

    let client = async |order: usize| {
        if order == CLIENTS / 2 {
            first.terminate();
        }
        let shop = if order < CLIENTS / 2 { &first } else { &second };
        tokio::select! {
            _ = shop.pay(order) => {}
            () = patience(order, provider.clone()) => {}
        }
    };
    stream::iter(0..CLIENTS)
        .for_each_concurrent(CLIENTS_AT_ONCE, client)
        .await;

    second.terminate();
    for shop in [first, second] {
        let ended = shop.child.wait().await;
        assert!(ended.status.success(), "{}", ended.output);
    }

    let builder = LockManager::builder().url(redis.url());
    let locks = builder.command_timeout(Duration::from_secs(10)).build();
    locks.await.unwrap().doubts("order:").await.unwrap().len()
}

/// Retries each request and waits for the response. Returns the number of receipts.
async fn retry(protocol: &'static str, layer: &str, redis: &Server) -> usize {
    let shop = Shop::start(protocol, layer, "healthy", redis).await;
    let receipts = AtomicUsize::new(0);

    let client = async |order| {
        receipts.fetch_add(shop.pay(order).await.into(), Ordering::Relaxed);
    };
    stream::iter(0..CLIENTS)
        .for_each_concurrent(CLIENTS_AT_ONCE, client)
        .await;
    receipts.into_inner()
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn with_finish_layer_every_started_charge_completes_despite_disconnects(
    #[values("axum", "tonic")] protocol: &'static str,
) {
    let redis = Server::start().await;

    let doubts = hang_up(protocol, "layer", &redis).await;
    let orders = steps_of_all_orders(&redis).await;
    let begun = orders.iter().filter(|steps| steps.begun > 0).count();
    println!("{protocol}, with the layer: {begun} charges have begun, {doubts} doubts");
    assert!(begun > 0);
    assert_eq!(doubts, 0);
    for steps in orders {
        assert_eq!((steps.charged, steps.booked), (steps.begun, steps.begun));
    }

    assert_eq!(retry(protocol, "layer", &redis).await, CLIENTS);
    for steps in steps_of_all_orders(&redis).await {
        assert_eq!((steps.begun, steps.charged), (1, 1));
    }
}

/// Without the layer, disconnects leave some keys in doubt, but no order is charged twice.
#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn without_finish_layer_a_disconnect_never_causes_a_double_charge(
    #[values("axum", "tonic")] protocol: &'static str,
) {
    let redis = Server::start().await;

    let doubts = hang_up(protocol, "none", &redis).await;
    println!("{protocol}, without the layer: {doubts} doubts");
    assert!(doubts > 0);

    assert_eq!(retry(protocol, "none", &redis).await, CLIENTS - doubts);
    for steps in steps_of_all_orders(&redis).await {
        assert!(steps.begun <= 1, "{steps:?}");
    }
}
