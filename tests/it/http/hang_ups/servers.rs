//! A payment service process that runs on axum or tonic. It records charges as counters in Redis.

use std::error::Error;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::post;
use distlock::http::FinishLayer;
use distlock::{LockManager, once};
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, AsyncConnectionConfig};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::transport::server::TcpIncoming;

use super::grpc::PaymentsServer;

pub(super) const CHARGE_TIME: Duration = Duration::from_millis(200);

type Failure = Box<dyn Error + Send + Sync>;

#[async_trait]
trait Payments {
    async fn pay(&self, provider: &mut MultiplexedConnection, id: &str) -> Result<String, Failure>;
}

#[derive(Clone)]
pub(super) struct Shop {
    locks: LockManager,
    provider: MultiplexedConnection,
    /// While this is true, the provider stalls on every tenth order. This guarantees that those
    /// clients disconnect in the middle of a charge, however slow the machine is.
    is_stalled: watch::Sender<bool>,
}

#[async_trait]
impl Payments for Shop {
    #[once(key = "order:<id>", skip(self, provider), manager = self.locks, idempotent = "24h")]
    async fn pay(&self, provider: &mut MultiplexedConnection, id: &str) -> Result<String, Failure> {
        let () = provider.incr(format!("begun:{id}"), 1).await?;
        if id.ends_with('0') {
            let mut stall = self.is_stalled.subscribe();
            stall.wait_for(|is_stalled| !is_stalled).await?;
        }

        sleep(CHARGE_TIME).await;
        let () = provider.incr(format!("charged:{id}"), 1).await?;
        Ok(format!("receipt {id}"))
    }
}

impl Shop {
    /// Handles a request: makes the payment, and then books it.
    pub(super) async fn handle(&self, id: &str) -> Result<String, Failure> {
        let mut connection = self.provider.clone();
        let receipt = self.pay(&mut connection, id).await?;

        sleep(CHARGE_TIME / 4).await;
        let () = connection.incr(format!("booked:{id}"), 1).await?;
        Ok(receipt)
    }
}

/// Runs the service. It takes four arguments: the framework (`axum` or `tonic`), whether to use
/// `FinishLayer` (`layer` or `none`), the payment provider's state (`stalled` or `healthy`), and
/// the Redis URL.
pub(crate) fn serve(arguments: &[&str]) {
    let &[protocol, layer, provider, url] = arguments else {
        panic!("{arguments:?}")
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let shop = connect(url).await;
        shop.is_stalled.send_replace(provider == "stalled");
        serve_until_sigterm(shop, protocol, layer == "layer").await;
    });
}

async fn serve_until_sigterm(shop: Shop, protocol: &str, has_layer: bool) {
    let mut sigterm = signal(SignalKind::terminate()).unwrap();
    let sigterm = async move {
        sigterm.recv().await;
    };

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    harness::process::emit("listening", listener.local_addr().unwrap());
    if protocol == "axum" {
        let server = axum::serve(listener, router(shop.clone(), has_layer));
        server.with_graceful_shutdown(sigterm).await.unwrap();
    } else {
        serve_grpc(listener, shop.clone(), has_layer, sigterm).await;
    }

    // Let the stalled charges finish. All connections are closed by now, so the server has seen
    // every disconnect.
    shop.is_stalled.send_replace(false);
    shop.locks.shutdown(Duration::from_secs(50)).await;
}

/// Connects with long timeouts, so that requests don't fail on a slow machine.
async fn connect(url: &str) -> Shop {
    let builder = LockManager::builder()
        .url(url)
        .ttl(Duration::from_secs(120));
    let locks = builder.command_timeout(Duration::from_secs(30)).build();

    Shop {
        locks: locks.await.unwrap(),
        provider: connect_to_provider(url).await,
        is_stalled: watch::Sender::new(false),
    }
}

pub(super) async fn connect_to_provider(url: &str) -> MultiplexedConnection {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let client = redis::Client::open(url).unwrap();
    let connecting = client.get_multiplexed_async_connection_with_config(&config);
    connecting.await.unwrap()
}

fn router(shop: Shop, has_layer: bool) -> Router {
    let handler = async move |Path(id): Path<String>| {
        let receipt = shop.handle(&id).await;
        receipt.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
    };
    let router = Router::new().route("/{id}", post(handler));
    if has_layer {
        router.layer(FinishLayer::new())
    } else {
        router
    }
}

async fn serve_grpc(
    listener: TcpListener,
    shop: Shop,
    has_layer: bool,
    sigterm: impl Future<Output = ()>,
) {
    let service = PaymentsServer(shop);
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let mut server = tonic::transport::Server::builder();
    let outcome = if has_layer {
        let router = server.layer(FinishLayer::new()).add_service(service);
        router.serve_with_incoming_shutdown(incoming, sigterm).await
    } else {
        let router = server.add_service(service);
        router.serve_with_incoming_shutdown(incoming, sigterm).await
    };
    outcome.unwrap();
}
