//! Runs one replica of the shop. Start it as `existing-service before` or `existing-service after`.
//!
//! Both versions read `REDIS_URL`, and `after` also reads `DISTLOCK_URL`. The server listens on a
//! free port and prints its address.

use std::error::Error;
use std::net::TcpListener;
use std::time::Duration;
use std::{env, io};

use actix_web::web::{self, Data, Path, ServiceConfig};
use actix_web::{App, HttpResponse, HttpServer};
use distlock::LockManager;
use existing_service::error::respond;
use existing_service::shop::Shop;
use existing_service::{after, before};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let redis_url = env::var("REDIS_URL").map_err(|_| "REDIS_URL must be set")?;

    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("http://{}", listener.local_addr()?);

    let system = actix_web::rt::System::new();
    match env::args().nth(1).as_deref() {
        Some("before") => system.block_on(serve_before(listener, redis_url)),
        Some("after") => system.block_on(serve_after(listener, redis_url)),
        _ => Err("expected `before` or `after` as the first argument".into()),
    }
}

async fn serve_before(listener: TcpListener, redis_url: String) -> Result<(), Box<dyn Error>> {
    let app = move || {
        let redis_url = redis_url.clone();
        let ship = async |shop: Data<Shop>, id: Path<u64>| respond(before::ship(&shop, *id).await);
        App::new()
            .data_factory(move || connect(redis_url.clone()))
            .route("/orders/{id}/ship", web::post().to(ship))
    };
    Ok(HttpServer::new(app).listen(listener)?.run().await?)
}

async fn serve_after(listener: TcpListener, redis_url: String) -> Result<(), Box<dyn Error>> {
    let app = move || {
        let redis_url = redis_url.clone();
        App::new()
            .data_factory(move || connect(redis_url.clone()))
            .configure(routes)
    };

    let locks = LockManager::builder().env().build().await?;
    locks.install()?;

    let mut sigterm = signal(SignalKind::terminate())?;
    let stop = async move {
        sigterm.recv().await;
        // Accepted requests still need locks, and the load balancer may send a few more.
        sleep(Duration::from_secs(5)).await;
        // Shut down the locks while the workers are still running, so that calls can finish.
        locks.shutdown(Duration::from_secs(20)).await;
    };
    let server = HttpServer::new(app).shutdown_signal(stop);
    server.shutdown_timeout(1).listen(listener)?.run().await?;
    Ok(())
}

/// Opens a Redis connection for one worker.
async fn connect(redis_url: String) -> redis::RedisResult<Shop> {
    Shop::connect(&redis_url).await
}

fn routes(config: &mut ServiceConfig) {
    let ship = async |shop: Data<Shop>, id: Path<u64>| respond(after::ship(&shop, *id).await);
    config
        .route("/orders/{id}/ship", web::post().to(ship))
        .route("/orders/{id}/pay", web::post().to(pay));
}

/// Returns 202 if the payment is slow. The client then repeats the request to get its receipt.
async fn pay(shop: Data<Shop>, id: Path<u64>) -> HttpResponse {
    let payment = after::pay(Shop::clone(&shop), *id);

    // The timeout is longer than `wait`, so a payment that can't start returns 503 instead of 202.
    match timeout(Duration::from_secs(3), payment).await {
        Ok(paid) => respond(paid),
        Err(_) => HttpResponse::Accepted().finish(),
    }
}
