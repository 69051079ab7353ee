//! The connections of managers that have shut down or are gone.

use std::time::{Duration, Instant};

use crate::calls::{FOR_EVER, connect, warm_up};
use harness::eventually::{eventually, within};
use harness::server::Server;

/// An idle connection that the server has closed leaves a stray that is looked after for its whole ttl, which a shutdown
/// waits for until its patience ends.
#[tokio::test]
async fn a_shutdown_is_quick_after_an_idle_connection_was_closed() {
    let server = Server::start().await;
    let manager = connect(&format!("{}?protocol=resp2", server.url())).await;
    warm_up(&manager).await;
    server.kill_clients("normal").await;
    manager.lock("k").ttl(FOR_EVER).acquire().await.unwrap().release().await.unwrap();
    let begin = Instant::now();
    manager.shutdown(Duration::ZERO).await;
    let took = begin.elapsed();
    assert!(took < Duration::from_millis(900), "with nothing held on a sound server, the shutdown took {took:?}");
}

/// Connections of managers that are gone are closed, also after faults.
#[tokio::test]
async fn dropped_managers_leave_no_connections() {
    let server = Server::start().await;
    for round in 0..10 {
        let manager = connect(&server.url()).await;
        manager.lock("k").acquire().await.unwrap().release().await.unwrap();
        if round % 2 == 0 {
            server.kill_clients("normal").await;
            manager.lock("k").ttl(Duration::from_millis(500)).acquire().await.unwrap().release().await.unwrap();
        }
    }
    eventually("all connections to be closed", async || connected_clients(&server).await <= 1).await;
}

/// What may still arrive after a request that met a connection at its end is not looked for as long as the ttl lasts.
#[tokio::test]
async fn a_dropped_manager_is_gone_soon_after_an_idle_connection_was_closed() {
    let server = Server::start().await;
    let manager = connect(&format!("{}?protocol=resp2", server.url())).await;
    warm_up(&manager).await;
    server.kill_clients("normal").await;
    manager.lock("k").ttl(FOR_EVER).acquire().await.unwrap().release().await.unwrap();
    drop(manager);
    // Ten seconds are what it takes its time for.
    let gone = async || connected_clients(&server).await <= 1;
    within(Duration::from_secs(40), "the dropped manager's connections to be closed", gone).await;
}

async fn connected_clients(server: &Server) -> u32 {
    let info = server.info("clients").await.unwrap();
    let line = info.lines().find_map(|line| line.strip_prefix("connected_clients:"));
    line.unwrap().trim().parse().unwrap()
}
