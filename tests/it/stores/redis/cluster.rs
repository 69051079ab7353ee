//! Tests how the client discovers the nodes of a Redis Cluster and routes requests to them.

mod failover;
mod slots;

use distlock::__private::lock_token;
use futures_util::StreamExt;

use super::*;

/// Starts a cluster whose remaining nodes keep working while one is down.
async fn partial(replicas: usize) -> Cluster {
    Cluster::start_with(
        3,
        replicas,
        Server::options().directive("cluster-require-full-coverage", "no"),
    )
    .await
}

/// Returns three keys, each of which is stored on a different primary.
async fn spread(cluster: &Cluster) -> Vec<String> {
    join_all((0..3).map(|home| cluster.key_at(home))).await
}

#[tokio::test]
async fn any_seed_node_is_enough_to_discover_the_cluster() {
    let cluster = Cluster::start(3, 1).await;
    for (seed, query) in [(0, ""), (3, "?protocol=resp2")] {
        let manager = connect(&format!(
            "redis-cluster://{}{query}",
            cluster.nodes[seed].address()
        ))
        .await;
        for home in 0..3 {
            let key = cluster.key_at(home).await;
            let guard = manager.lock(&key).acquire().await.unwrap();
            assert!(cluster.nodes[home].exists(&redis_key(&key)).await);
            guard.release().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_dead_or_non_cluster_seed_returns_a_clear_error() {
    let server = Server::start().await;
    let error = async || {
        builder(format!("redis-cluster://{}", server.address()))
            .build()
            .await
            .unwrap_err()
    };
    let plain = error().await;
    assert!(
        !plain.is_transient() && plain.to_string().contains("cluster support disabled"),
        "{plain}"
    );
    server.freeze();
    assert!(
        soon(
            "the timeout",
            LockManager::connect(format!("redis-cluster://{}", server.address()))
        )
        .await
        .unwrap_err()
        .is_transient()
    );
    server.kill();
    let dead = error().await;
    assert!(
        dead.is_transient() && dead.to_string().contains(&server.address()),
        "{dead}"
    );
}

/// A lock manager subscribes to notifications on only one node, but the lock that it waits for may
/// be on any node.
#[tokio::test]
async fn notifications_reach_waiters_across_nodes() {
    let cluster = Cluster::start(3, 0).await;
    let (holder, waiter) = (connect(&cluster.url()).await, connect(&cluster.url()).await);
    for home in 0..3 {
        let key = cluster.key_at(home).await;
        let guard = holder.lock(&key).acquire().await.unwrap();
        let waiting = tokio::spawn(waiter.lock(&key).wait(FOREVER).acquire());
        until_waiters(&cluster.nodes[home], &key, 1).await;
        // Subscribe to the same channel, so that we receive the same messages as the manager.
        let (node, channel) = subscription(&cluster, &[]).await;
        let client = redis::Client::open(cluster.nodes[node].url()).unwrap();
        let mut heard = client.get_async_pubsub().await.unwrap();
        heard.subscribe(channel).await.unwrap();
        guard.release().await.unwrap();
        let message = soon("the notification", heard.on_message().next())
            .await
            .unwrap();
        let next = waiting.await.unwrap().unwrap();
        assert!(
            message
                .get_payload::<String>()
                .unwrap()
                .starts_with(&format!("{}--", lock_token(next.lease())))
        );
        next.release().await.unwrap();
    }
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn the_subscription_moves_away_from_an_unusable_node(
    #[values("dead", "frozen", "without slots")] fault: &str,
) {
    let cluster = partial(0).await;
    let manager = connect_fail_fast(&cluster.url()).await;
    let _guard = hold(manager.lock("k")).await;
    tokio::spawn(manager.lock("k").wait(FOREVER).acquire());
    let (node, channel) = subscription(&cluster, &[]).await;
    match fault {
        "dead" => cluster.nodes[node].kill(),
        "frozen" => cluster.nodes[node].freeze(),
        _ => cluster.hand_over_slots(node, (node + 1) % 3).await,
    }
    assert_eq!(subscription(&cluster, &[node]).await.1, channel);
}

/// Waits until the waiter's lock manager has subscribed on a node that isn't in `except`. Returns
/// the node's index and the channel name.
async fn subscription(cluster: &Cluster, except: &[usize]) -> (usize, String) {
    let found = async {
        loop {
            for (at, node) in cluster
                .nodes
                .iter()
                .enumerate()
                .filter(|(at, _)| !except.contains(at))
            {
                if let [channel] = channels(node).await.as_slice() {
                    return (at, channel.clone());
                }
            }
            sleep(Duration::from_millis(50)).await; // Pause between polls.
        }
    };
    soon("the manager to subscribe", found).await
}

/// Clients need the announced host name when a node's own IP address is unreachable, for example
/// behind NAT.
#[tokio::test]
async fn the_client_connects_to_the_host_name_that_a_node_announces() {
    let options = Server::options()
        .directive("cluster-enabled", "yes")
        .directive("cluster-port", &free_port().to_string());
    let options = options
        .directive("cluster-announce-ip", "127.0.0.9")
        .directive("cluster-announce-hostname", "localhost");
    let node = options
        .directive("cluster-preferred-endpoint-type", "hostname")
        .start()
        .await;
    node.query::<()>(cmd("CLUSTER").arg("ADDSLOTSRANGE").arg(0).arg(16_383))
        .await
        .unwrap();
    let whole = || async {
        node.query::<String>(cmd("CLUSTER").arg("INFO"))
            .await
            .unwrap()
            .contains("cluster_state:ok\r")
    };
    eventually("the cluster of one node", whole).await;
    let manager = connect(&format!("redis-cluster://{}", node.address())).await;
    manager
        .lock("k")
        .wait(FOREVER)
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

#[tokio::test]
async fn a_node_that_is_down_does_not_affect_the_others() {
    let cluster = partial(0).await;
    let (keys, locks) = (spread(&cluster).await, connect(&cluster.url()).await);
    cluster.nodes[0].kill();
    let is_down = async || {
        locks
            .lock(&keys[0])
            .acquire()
            .await
            .unwrap_err()
            .to_string()
            .contains("is down")
    };
    eventually("the outage to be known", is_down).await;
    locks
        .lock_all(&keys[1..])
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    locks.ping().await.unwrap();
    assert!(is_down().await);
}
