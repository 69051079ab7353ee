//! Tests what happens when the nodes of a Redis Cluster die, freeze and come back.

use super::*;

/// A ttl that is longer than a failover takes.
const LEASE: Duration = Duration::from_secs(30);

async fn fall(cluster: &Cluster, fall: Fall) -> &Server {
    cluster.be_impatient().await;
    match fall {
        Fall::Killed => cluster.nodes[0].kill(),
        Fall::Frozen => cluster.nodes[0].freeze(),
        Fall::Commanded => cluster.nodes[3]
            .query::<()>(cmd("CLUSTER").arg("FAILOVER"))
            .await
            .unwrap(),
    }
    cluster.successor(0).await
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn leases_survive_failover(#[values(Fall::Killed, Fall::Frozen, Fall::Commanded)] how: Fall) {
    let cluster = partial(1).await;
    let (keys, manager) = (
        cluster.keys_at(0, 2).await,
        connect_fail_fast(&cluster.url()).await,
    );
    let idle = connect_fail_fast(&cluster.url()).await;
    lock_and_release(&idle, &keys[1]).await;
    let call = Call::holding(&manager, &keys[0], LEASE).await;
    let mut contenders = Contenders::start(&cluster.url(), &keys[0]).await;
    cluster.replicated(0).await;
    let successor = fall(&cluster, how).await;
    until_renewed(successor, &keys[0]).await;
    assert_eq!(contenders.turns(), 0, "two holders at once");
    call.finished().await.unwrap();
    contenders.take_turns(5).await;
    if how == Fall::Frozen {
        // Wait until every lock manager's cached view of the cluster is too old to be trusted.
        sleep(Duration::from_secs(3)).await;
        cluster.nodes[0].thaw();
    }
    let _guard = hold(idle.lock(&keys[1])).await;
    assert!(
        successor.exists(&redis_key(&keys[1])).await,
        "the old primary was written to"
    );
}

#[tokio::test]
async fn the_first_call_after_an_idle_period_finds_the_new_primary() {
    let cluster = partial(1).await;
    let (key, manager) = (cluster.key_at(0).await, connect(&cluster.url()).await);
    lock_and_release(&manager, &key).await;
    cluster.replicated(0).await;
    // Wait until the idle lock manager has stopped refreshing its view of the cluster, and no
    // longer trusts that view.
    sleep(Duration::from_secs(16)).await;

    let successor = fall(&cluster, Fall::Frozen).await;
    let _guard = hold(manager.lock(&key)).await;
    assert!(successor.exists(&redis_key(&key)).await);
}

/// The calls are paused while they refresh the slot map, as if their runtime were blocked.
#[tokio::test]
async fn calls_that_are_paused_during_an_outage_do_not_prolong_it() {
    let cluster = partial(0).await;
    let (keys, manager) = (spread(&cluster).await, connect(&cluster.url()).await);
    let guard = hold(manager.lock(&keys[0]).ttl(2 * LEASE)).await;

    // Wait until the slot map is stale.
    cluster.nodes.iter().for_each(Server::freeze);
    sleep(Duration::from_secs(4)).await;
    let mut paused = Box::pin(join_all((0..3).map(|_| manager.status(&keys[1]))));
    let _ = tokio::time::timeout(Duration::from_secs(2), &mut paused).await;
    cluster.nodes.iter().for_each(Server::thaw);

    // By the first renewal, the map would be stale again if nothing could refresh it.
    until_renewed(&cluster.nodes[0], &keys[0]).await;
    soon("another call", lock_and_release(&manager, &keys[1])).await;
    release(guard).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_frozen_node_affects_only_its_own_locks() {
    let cluster = partial(0).await;
    let (keys, manager) = (
        spread(&cluster).await,
        connect_fail_fast(&cluster.url()).await,
    );
    let mut calls = join_all(
        keys.iter()
            .map(|key| Call::holding(&manager, key, SHORT_TTL)),
    )
    .await;
    cluster.nodes[0].freeze();
    assert_eq!(
        calls.remove(0).ended().await.unwrap_err().lost(),
        LostReason::Expired
    );
    until_renewed(&cluster.nodes[1], &keys[1]).await;
    for call in calls {
        call.finished().await.unwrap();
    }
    lock_and_release(&connect_fail_fast(&cluster.url()).await, &keys[1]).await;
    cluster.nodes[0].thaw();
    lock_and_release(&manager, &keys[0]).await;
}

/// One node is down, and the others are configured to require full slot coverage.
#[tokio::test]
#[ignore = "races a clock"]
async fn clusterdown_is_a_transient_error() {
    let cluster = Cluster::start(3, 0).await;
    let manager = connect_fail_fast(&cluster.url()).await;
    let key = cluster.key_at(1).await;
    cluster.be_impatient().await;
    cluster.nodes[0].kill();
    let told = || async {
        let refused = manager.lock(&key).acquire().await.err();
        refused
            .is_some_and(|error| error.is_transient() && error.to_string().contains("CLUSTERDOWN"))
    };
    eventually("the cluster to be told to be down", told).await;
    cluster.nodes[0].restart().await;
    lock_and_release(&manager, &key).await;
    let key = cluster.key_at(0).await;
    lock_and_release(&manager, &key).await;
}

/// A caller holds two of the three locks that it needs, and is waiting for the third. When the
/// third lock becomes free, the caller requests all three again. One of the nodes is briefly frozen
/// at that moment.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_multi_key_wait_survives_a_frozen_node() {
    let cluster = Cluster::start(3, 0).await;
    let (holder, caller, rival) = (
        connect_fail_fast(&cluster.url()).await,
        connect_fail_fast(&cluster.url()).await,
        connect_fail_fast(&cluster.url()).await,
    );
    let mut keys = Vec::new();
    // Pick one key on each node. The names start with `a`, `b` and `c`, so the keys are acquired in
    // node order.
    for (home, name) in ["a", "b", "c"].into_iter().enumerate() {
        let mut names = (0..).map(|n| format!("{name}{n}"));
        loop {
            let key = names.next().unwrap();
            if cluster.home(&key).await == home {
                keys.push(key);
                break;
            }
        }
    }
    let held = hold(holder.lock(&keys[2])).await;
    let call = tokio::spawn(caller.lock_all(&keys).wait(LONG).acquire());
    let has_queue = async |node: usize| {
        cluster.nodes[node]
            .exists(&format!("{}:line", redis_key(&keys[node])))
            .await
    };
    // The caller's first attempt fails, and it releases the first two locks again. By the time it
    // queues for the third lock, it has reacquired the first two and keeps holding them.
    eventually("the caller to queue for the third lock", || has_queue(2)).await;
    let rival = tokio::spawn(rival.lock(&keys[0]).wait(LONG).acquire());
    eventually("the rival to queue for the first lock", || has_queue(0)).await;
    cluster.nodes[1].freeze();
    release(held).await;
    // Wait for longer than the command timeout.
    sleep(Duration::from_millis(1500)).await;
    cluster.nodes[1].thaw();
    // Either call may now finish first.
    let release = async |call: JoinHandle<Result<LockGuard, LockError>>| {
        drop(call.await.unwrap().unwrap());
    };
    tokio::join!(release(call), release(rival));
}

#[tokio::test]
#[ignore = "races a clock"]
async fn many_failed_requests_do_not_each_trigger_a_cluster_discovery() {
    let cluster = Cluster::start(3, 0).await;
    let manager = connect_fail_fast(&cluster.url()).await;
    let guards = join_all((0..200).map(|key| hold(manager.lock(key.to_string())))).await;
    // Redis 6 doesn't count subcommands separately.
    let node = &cluster.nodes[0];
    let command = if node.is_redis_6() {
        "cluster"
    } else {
        "cluster|nodes"
    };
    let discoveries = async || node.calls().await[command];
    let (before, begin) = (discoveries().await, Instant::now());
    cluster.nodes.iter().for_each(Server::freeze);
    // Wait until the lock manager's cached view of the cluster is stale.
    sleep(Duration::from_secs(4)).await;
    let released = soon(
        "the timeouts",
        join_all(guards.into_iter().map(LockGuard::release)),
    )
    .await;
    assert!(
        released
            .iter()
            .all(|outcome| outcome.as_ref().is_err_and(LockError::is_transient))
    );
    cluster.nodes.iter().for_each(Server::thaw);
    eventually("the releases", async || cluster.dbsize().await == 0).await;
    assert!(discoveries().await - before < 8 * begin.elapsed().as_secs());
}
