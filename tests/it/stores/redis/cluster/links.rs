//! Tests multi-key calls whose request to one cluster node is delayed or lost.

use super::*;

async fn linked() -> (Cluster, Vec<String>, LockManager) {
    let cluster = Cluster::start_with(3, 0, Server::options().linked()).await;
    let manager =
        connect_fail_fast(&format!("redis-cluster://{}", cluster.nodes[0].announced())).await;
    let keys = spread(&cluster).await;
    // Make one call first, so that the nodes load the scripts.
    release(hold(manager.lock_all(&keys)).await).await;
    (cluster, keys, manager)
}

#[tokio::test]
async fn all_keys_are_released_if_the_reply_from_one_node_is_lost() {
    let (cluster, keys, manager) = linked().await;
    cluster.nodes[1]
        .link()
        .unwrap()
        .arm(&redis_key(&keys[1]), 0, Trip::LoseReply(LONG));
    assert!(
        manager
            .lock_all(&keys)
            .acquire()
            .await
            .unwrap_err()
            .is_transient()
    );
    eventually("the releases", async || cluster.dbsize().await == 0).await;
}

#[tokio::test]
async fn a_delayed_rollback_does_not_affect_the_next_attempt() {
    let (cluster, keys, manager) = linked().await;
    let (held, link) = (
        hold(manager.lock(&keys[1])).await,
        cluster.nodes[0].link().unwrap(),
    );
    link.arm(&redis_key(&keys[0]), 1, Trip::Late(4 * TIMEOUT));
    let call = tokio::spawn(hold(manager.lock_all(&keys)));
    link.tripped(1).await;
    drop(held);
    let _guard = call.await.unwrap();
    link.delivered().await;
    assert!(cluster.nodes[0].exists(&redis_key(&keys[0])).await);
}
