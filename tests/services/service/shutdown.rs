//! Tests that after SIGTERM, an instance (replica) of the service completes every accepted request
//! and exits within the grace period.

use std::time::{Duration, Instant};

use harness::eventually::eventually;
use harness::program::Program;
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::deployment::Deployment;
use crate::replica::OpenRequest;
use crate::store::Store;
use crate::traffic::{FIRST_ORDER, Traffic};
use crate::{check_time, is_full};

/// How long Kubernetes waits after SIGTERM before it sends SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

on_both_stores![
    no_request_fails_during_rolling_restarts,
    the_service_exits_after_sigterm_even_during_a_store_outage,
    the_service_exits_after_sigterm_even_if_a_stream_never_ends,
];

async fn no_request_fails_during_rolling_restarts(store: Store) {
    let mut deployment = Deployment::start(store).await;
    let traffic = Traffic::start(&deployment);
    eventually("a leader", async || deployment.elections() > 0).await;

    let restarts = if is_full() { 12 } else { 2 };
    for round in 0..restarts {
        // A charge takes one second, so after this sleep the replica has payments at every stage of
        // processing.
        sleep(Duration::from_millis(1_200)).await;
        restart(&mut deployment, round).await;
    }
    eventually("a new leader", async || deployment.elections() > 1).await;

    let counts = traffic.stop().await;
    assert!(
        counts.keys().all(|(_, status)| *status == 200),
        "{counts:?}"
    );
    deployment.assert_nothing_was_interrupted().await;
    deployment.assert_no_double_charge();

    let log = deployment.log();
    let warnings: Vec<_> = log
        .lines()
        .filter(|line| !line.contains(" INFO "))
        .collect();
    assert!(warnings.is_empty(), "{warnings:#?}");
}

/// Restarts a replica while it has a request open. The request's body is held back until after
/// SIGTERM, so the handler has to acquire its lock during the shutdown.
async fn restart(deployment: &mut Deployment, round: usize) {
    let index = round % 2;
    let address = &deployment.addresses[index];
    let request = OpenRequest::to(address).await;

    let finish_request = async {
        let is_closed = async || TcpStream::connect(address).await.is_err();
        eventually("the listener to close", is_closed).await;
        request.finish(&format!("evt_{round}")).await
    };
    let shutdown = terminate(&deployment.replicas[index], "shutdown");
    let ((), response) = tokio::join!(shutdown, finish_request);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    deployment.relaunch(index).await;
}

async fn the_service_exits_after_sigterm_even_during_a_store_outage(store: Store) {
    let deployment = Deployment::start(store).await;
    let traffic = Traffic::start(&deployment);
    let _stream = OpenRequest::to(&deployment.addresses[1]).await;
    deployment.charged(FIRST_ORDER + 10).await;

    deployment.store.kill();
    let [first, second] = &deployment.replicas;
    tokio::join!(
        terminate(first, "shutdown in an outage"),
        terminate(second, "shutdown in an outage, with an endless stream"),
        traffic.stop(),
    );
}

async fn the_service_exits_after_sigterm_even_if_a_stream_never_ends(store: Store) {
    let deployment = Deployment::start(store).await;
    let traffic = Traffic::start(&deployment);
    let _stream = OpenRequest::to(&deployment.addresses[0]).await;
    deployment.charged(FIRST_ORDER + 10).await;

    terminate(&deployment.replicas[0], "shutdown with an endless stream").await;

    let counts = traffic.stop().await;
    assert!(
        counts.keys().all(|(_, status)| *status == 200),
        "{counts:?}"
    );
    deployment.assert_nothing_was_interrupted().await;
}

async fn terminate(replica: &Program, what: &str) {
    let begin = Instant::now();
    replica.terminate();

    let status = replica.ended().await;
    assert!(status.success(), "{what}: {status}");
    check_time(what, begin.elapsed(), GRACE_PERIOD);
}
