//! Tests that locks keep working while slots migrate, and while nodes join or leave the cluster.

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use super::*;

/// The test also checks that different locks never share a Redis key, and that distlock computes
/// the same slots as the server, so that no request is redirected.
#[tokio::test]
async fn all_redis_keys_of_a_lock_share_one_slot() {
    let cluster = Cluster::start(3, 0).await;
    let manager = connect(&cluster.url()).await;
    let (mut runner, keys) = (TestRunner::deterministic(), "[{}:a%]{1,12}");
    let mut known = std::collections::BTreeSet::new();
    while known.len() < 200 {
        known.insert(keys.new_tree(&mut runner).unwrap().current());
    }
    let mut guards = Vec::new();
    for key in &known {
        guards.push(
            manager
                .lock(key)
                .fencing_token(true)
                .acquire()
                .await
                .unwrap(),
        );
    }
    assert_eq!(
        cluster.dbsize().await,
        400,
        "each has a lock and a last fencing token, and none shares them"
    );
    for node in &cluster.nodes {
        let names = node.keys().await;
        for lock in names.iter().filter(|name| !name.ends_with("}:fence")) {
            let fence = format!("{lock}:fence");
            assert!(names.contains(&fence), "{fence} is not where its lock is");
        }
        let errors = node.info("errorstats").await.unwrap();
        assert!(!errors.contains("MOVED"), "{errors}");
    }
    for guard in guards {
        guard.release().await.unwrap();
    }
}

/// A cluster in which one key's slot is migrated from the first node to the second.
struct Halfway {
    cluster: Cluster,
    manager: LockManager,
    key: String,
    slot: u16,
}

impl Halfway {
    async fn new() -> Self {
        let cluster = Cluster::start(3, 0).await;
        let manager = connect_fail_fast(&cluster.url()).await;
        let key = cluster.key_at(0).await;
        let slot = cluster.slot(&key).await;
        Self {
            cluster,
            manager,
            key,
            slot,
        }
    }

    async fn begin(&self) {
        self.cluster
            .begin_move(self.slot, &self.cluster.nodes[0], &self.cluster.nodes[1])
            .await;
    }

    async fn move_keys(&self) {
        self.cluster
            .move_keys(self.slot, &self.cluster.nodes[0], &self.cluster.nodes[1])
            .await;
    }

    async fn end(&self) {
        self.cluster
            .end_move(self.slot, &self.cluster.nodes[0], &self.cluster.nodes[1])
            .await;
    }

    /// Returns whether the lock is on this node. During a migration, a node that doesn't have the
    /// key replies with a redirect.
    async fn stands(&self, node: usize) -> bool {
        let exists = cmd("EXISTS").arg(redis_key(&self.key)).clone();
        self.cluster.nodes[node]
            .query(&exists)
            .await
            .unwrap_or(false)
    }

    /// Returns the lock's `PTTL` on the migration's target node. That node doesn't own the slot
    /// yet, so we have to send `ASKING` first.
    async fn asking_pttl(&self) -> i64 {
        let mut questions = redis::pipe();
        questions
            .cmd("ASKING")
            .ignore()
            .cmd("PTTL")
            .arg(redis_key(&self.key));
        let client = redis::Client::open(self.cluster.nodes[1].url()).unwrap();
        let mut connection = client.get_multiplexed_async_connection().await.unwrap();
        questions
            .query_async::<(i64,)>(&mut connection)
            .await
            .unwrap()
            .0
    }

    async fn stands_at_the_other(&self) -> bool {
        self.asking_pttl().await > 0
    }
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_can_be_renewed_and_released_during_a_slot_migration(
    #[values(Plain, Permits(2))] mode: Mode,
    #[values(false, true)] is_moved: bool,
) {
    let halfway = Halfway::new().await;
    let guard = hold(mode.lock(&halfway.manager, &halfway.key).ttl(SHORT_TTL)).await;
    halfway.begin().await;
    if is_moved {
        halfway.move_keys().await;
    }
    // Wait for a whole ttl, so that the lock would expire if it weren't renewed.
    sleep(SHORT_TTL).await;
    assert_eq!(
        (halfway.stands(0).await, halfway.stands_at_the_other().await),
        (!is_moved, is_moved)
    );
    halfway
        .manager
        .lock(&halfway.key)
        .acquire()
        .await
        .unwrap_err();
    release(guard).await;
    assert!(!halfway.stands(0).await && !halfway.stands_at_the_other().await);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_can_be_suspended_and_resumed_during_a_slot_migration() {
    let halfway = Halfway::new().await;
    let manager = connect(&halfway.cluster.url()).await;
    let lock = || manager.lock(&halfway.key);
    let ticket = tickets::suspend(lock()).await;

    halfway.begin().await;
    let ticket = tickets::suspend(lock().resume(ticket)).await;
    assert!(halfway.stands(0).await && !halfway.stands_at_the_other().await);

    halfway.move_keys().await;
    let ticket = tickets::suspend(lock().resume(ticket)).await;
    assert!(!halfway.stands(0).await && halfway.stands_at_the_other().await);

    halfway.end().await;
    release(hold(lock().resume(ticket)).await).await;
    until_free(&halfway.cluster.nodes[1], &halfway.key).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_new_lock_is_created_on_the_migration_target() {
    let halfway = Halfway::new().await;
    halfway.begin().await;
    let _guard = hold(halfway.manager.lock_all([&halfway.key, "other"])).await;
    assert!(halfway.stands_at_the_other().await);
}

/// Waiters stall while a slot is migrating. Their scripts use several keys, and during a migration
/// a node only runs a script if all of those keys are on that node. Releases aren't delayed.
#[tokio::test]
#[ignore = "races a clock"]
async fn waiters_resume_after_the_migration() {
    let halfway = Halfway::new().await;
    let call = Call::holding(&halfway.manager, &halfway.key, FOREVER).await;
    halfway.begin().await;
    let other = connect(&halfway.cluster.url()).await;
    let waiting = tokio::spawn(
        other
            .lock(&halfway.key)
            .fencing_token(true)
            .wait(FOREVER)
            .acquire(),
    );
    // On Redis 6, the `TRYAGAIN` reply comes from the migration's target instead of its source.
    let replying = usize::from(halfway.cluster.nodes[0].is_redis_6());
    let told = || async {
        halfway.cluster.nodes[replying]
            .info("errorstats")
            .await
            .unwrap()
            .contains("TRYAGAIN")
    };
    eventually("the waiter to be told to try again", told).await;
    call.finished().await.unwrap();
    assert!(!halfway.stands(0).await, "the release waited for the slot");
    halfway.end().await;
    let guard = waiting.await.unwrap().unwrap();
    assert!(halfway.stands(1).await);
    guard.release().await.unwrap();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn fencing_tokens_are_temporarily_unavailable_during_a_slot_migration() {
    let halfway = Halfway::new().await;
    let request = || halfway.manager.lock(&halfway.key).fencing_token(true);
    halfway.begin().await;
    let is_named = |error: LockError| {
        error.is_transient()
            && error
                .to_string()
                .contains("migrating between cluster nodes")
    };
    eventually("the error", async || {
        is_named(request().acquire().await.unwrap_err())
    })
    .await;
    halfway.end().await;
    drop(hold(request()).await);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_result_is_saved_once_the_slot_migration_ends() {
    let halfway = Halfway::new().await;
    let paid = halfway
        .manager
        .lock(&halfway.key)
        .ttl(SHORT_TTL)
        .wait(LONG)
        .idempotent(FOREVER)
        .name("work")
        .run(async {
            halfway.begin().await;
            Ok::<_, LockError>(1)
        });
    assert_eq!(paid.await.unwrap(), 1);
    until_renewed(&halfway.cluster.nodes[0], &halfway.key).await;
    halfway.end().await;
    assert_eq!(
        pay(
            connect(&halfway.cluster.url())
                .await
                .lock(&halfway.key)
                .wait(LONG),
            2
        )
        .await
        .unwrap(),
        1
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_result_is_replayed_during_the_migration() {
    let halfway = Halfway::new().await;
    let request = || halfway.manager.lock(&halfway.key);
    pay(request().wait(LONG), 1).await.unwrap();
    halfway.begin().await;
    for request in [request().retry(10), request().wait(LONG)] {
        assert_eq!(pay(request, 2).await.unwrap(), 1);
    }
}

/// Some resharding tools update the slot's old owner first, so for a moment the two nodes redirect
/// to each other.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_call_succeeds_after_a_temporary_redirect_loop() {
    let halfway = Halfway::new().await;
    let (from, to) = (&halfway.cluster.nodes[0], &halfway.cluster.nodes[1]);
    let set = |id: String| {
        cmd("CLUSTER")
            .arg("SETSLOT")
            .arg(halfway.slot)
            .arg("NODE")
            .arg(id)
            .clone()
    };
    let id: String = to.query(cmd("CLUSTER").arg("MYID")).await.unwrap();
    let manager = connect(&halfway.cluster.url()).await;
    halfway.begin().await;
    from.query::<()>(&set(id.clone())).await.unwrap();
    let call = tokio::spawn(manager.lock(&halfway.key).acquire());
    let sent_away = || async { to.info("errorstats").await.unwrap().contains("MOVED") };
    eventually("the call to be sent to and fro", sent_away).await;
    to.query::<()>(&set(id)).await.unwrap();
    call.await.unwrap().unwrap().release().await.unwrap();
}

/// A node leaves our cluster and joins another cluster that has higher epochs, as if it had been
/// moved with `redis-cli --cluster del-node` and `add-node`. The client still knows the node, which
/// used to own a slot, but must ignore the topology that the node now reports.
#[tokio::test]
async fn a_node_of_another_cluster_is_ignored() {
    let (mut cluster, others) = (Cluster::start(3, 0).await, Cluster::start(3, 0).await);
    cluster.add().await;
    let manager = connect(&format!("redis-cluster://{}", cluster.nodes[0].address())).await;
    let (leaver, key) = (&cluster.nodes[3], cluster.key_at(0).await);
    let slot = cluster.slot(&key).await;
    // The node must stay a primary, even though it ends up with no slots.
    leaver.config("cluster-allow-replica-migration", "no").await;
    cluster.move_slot(slot, &cluster.nodes[0], leaver).await;
    manager
        .lock(&key)
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    cluster.move_slot(slot, leaver, &cluster.nodes[0]).await;
    manager
        .lock(&key)
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    let id: String = leaver.query(cmd("CLUSTER").arg("MYID")).await.unwrap();
    for node in &cluster.nodes[..3] {
        node.query::<()>(cmd("CLUSTER").arg("FORGET").arg(&id))
            .await
            .unwrap();
    }
    leaver
        .query::<()>(cmd("CLUSTER").arg("RESET").arg("HARD"))
        .await
        .unwrap();
    for node in &others.nodes {
        // Each `BUMPEPOCH` raises the node's epoch above all others, unless it is already the
        // highest.
        for _ in 0..20 {
            node.query::<redis::Value>(cmd("CLUSTER").arg("BUMPEPOCH"))
                .await
                .unwrap();
        }
    }
    others.meet(leaver).await;
    let joined = || async {
        leaver
            .query::<String>(cmd("CLUSTER").arg("INFO"))
            .await
            .unwrap()
            .contains("cluster_known_nodes:4\r")
    };
    eventually("the node to join the others", joined).await;
    // Wait for two of the client's topology polling intervals.
    sleep(Duration::from_secs(2)).await;
    let keys = [
        cluster.key_at(0).await,
        cluster.key_at(1).await,
        cluster.key_at(2).await,
    ];
    let guard = manager.lock_all(&keys).acquire().await.unwrap();
    for (home, key) in keys.iter().enumerate() {
        assert!(
            cluster.nodes[home].exists(&redis_key(key)).await,
            "a lock went along"
        );
    }
    guard.release().await.unwrap();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn mutual_exclusion_holds_during_migrations() {
    let cluster = Cluster::start(3, 0).await;
    let key = cluster.key_at(0).await;
    let slot = cluster.slot(&key).await;
    let mut contenders = Contenders::start(&cluster.url(), &key).await;
    for round in 0..6 {
        let (from, to) = (&cluster.nodes[round % 3], &cluster.nodes[(round + 1) % 3]);
        cluster.begin_move(slot, from, to).await;
        // Stay in the middle of the migration for a while, so that all kinds of requests hit it.
        sleep(Duration::from_millis(200)).await;
        cluster.move_keys(slot, from, to).await;
        sleep(Duration::from_millis(200)).await; // Pause again now that the keys have moved.
        cluster.end_move(slot, from, to).await;
        contenders.take_turns(3).await;
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_new_node_is_discovered() {
    let mut cluster = Cluster::start(3, 0).await;
    let manager = connect(&cluster.url()).await;
    let key = cluster.key_at(0).await;

    cluster.add().await;
    let call = Call::holding(&manager, &key, SHORT_TTL).await;
    let (slot, added) = (cluster.slot(&key).await, &cluster.nodes[3]);
    cluster.move_slot(slot, &cluster.nodes[0], added).await;
    until_renewed(added, &key).await;
    call.finished().await.unwrap();
    let guard = manager.lock(&key).acquire().await.unwrap();
    assert!(added.exists(&redis_key(&key)).await);
    guard.release().await.unwrap();
}
