//! Idempotent calls over replicas, sentinels and a cluster.

use harness::cluster::Cluster;
use harness::sentinel::{Fall, Guarded, followed};

use super::*;

#[tokio::test]
async fn replicas_have_the_result_before_the_lock_is_free() {
    let [primary, replica] = followed(1, Server::options()).await.try_into().ok().unwrap();
    let builder = LockManager::builder().url(primary.url()).replica_acks(1);
    let locks = builder.command_timeout(Duration::from_millis(400)).build().await.unwrap();
    for n in 0..20 {
        let key = format!("{n}");
        pay(locks.lock(&key), &Work::default()).await.unwrap();
        assert!(replica.exists(&result_of(&key)).await, "the result {n} is not there");
    }
    // Without the replica, the lock is kept.
    let paid = locks.lock("k").idempotent(DAY).run(async {
        replica.freeze();
        Ok::<_, LockError>(7)
    });
    assert_eq!(paid.await.unwrap(), 7);
    assert!(primary.exists(&redis_key("k")).await);
    replica.thaw();
    is_freed(&primary, "k").await;
    assert!(replica.exists(&result_of("k")).await);
}

#[tokio::test]
async fn a_confirmed_result_survives_the_death_of_the_primary() {
    // One of the two is there to confirm the result when the other is the primary.
    let guarded = Guarded::start(2).await;
    let locks = LockManager::builder().url(guarded.url()).replica_acks(1).build().await.unwrap();
    let work = Work::default();
    pay(locks.lock("k"), &work).await.unwrap();
    guarded.fall(Fall::Killed).await;
    let paid = || async { pay(locks.lock("k"), &work).await.is_ok_and(|times| times == 1) };
    eventually("the successor to answer with the result", paid).await;
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn a_result_is_saved_when_its_slot_has_moved() {
    let cluster = Cluster::start(3, 0).await;
    let locks = LockManager::builder().url(cluster.url()).command_timeout(Duration::from_millis(200)).build();
    let (locks, key, work) = (locks.await.unwrap(), cluster.key_at(0).await, Work::default());
    let slot = cluster.slot(&key).await;
    let (from, to) = (&cluster.nodes[0], &cluster.nodes[1]);
    let paid = locks.lock(&key).ttl(Duration::from_secs(1)).idempotent(DAY).run(async {
        cluster.begin_move(slot, from, to).await;
        work.clone().once_more().await
    });
    assert_eq!(paid.await.unwrap(), 1, "the caller doesn't wait for the slot");
    // The lock outlasts its ttl, since the result isn't saved yet.
    let begun = std::time::Instant::now();
    while begun.elapsed() < Duration::from_secs(2) {
        assert!(from.exists(&redis_key(&key)).await, "the lock ended before its result was saved");
        // The pause between two looks.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.end_move(slot, from, to).await;
    assert_eq!(pay(locks.lock(&key).wait(LONG), &work).await.unwrap(), 1);
}

#[tokio::test]
async fn several_keys_in_several_slots_have_one_result() {
    let cluster = Cluster::start(3, 0).await;
    let (locks, work) = (connect(&cluster.url()).await, Work::default());
    let keys = [cluster.key_at(2).await, cluster.key_at(0).await, cluster.key_at(1).await];
    for request in [locks.lock_all(&keys), locks.lock_all(&keys), locks.lock_all(&keys).wait(LONG)] {
        assert_eq!(pay(request, &work).await.unwrap(), 1);
    }
    let _other = locks.lock(&keys[1]).acquire().await.unwrap();
    assert_eq!(pay(locks.lock_all(&keys), &work).await.unwrap(), 1, "whoever holds another one of the keys");
    assert!(locks.forget(&keys[0]).await.unwrap());
}

#[tokio::test]
async fn a_repeated_call_is_answered_while_its_slot_moves() {
    let cluster = Cluster::start(3, 0).await;
    let (locks, key, work) = (connect(&cluster.url()).await, cluster.key_at(0).await, Work::default());
    pay(locks.lock(&key), &work).await.unwrap();
    let (slot, from, to) = (cluster.slot(&key).await, &cluster.nodes[0], &cluster.nodes[1]);
    cluster.begin_move(slot, from, to).await;
    assert_eq!(pay(locks.lock(&key), &work).await.unwrap(), 1);
    assert_eq!(pay(locks.lock(&key).wait(LONG), &work).await.unwrap(), 1);
    cluster.end_move(slot, from, to).await;
    assert_eq!(pay(locks.lock(&key), &work).await.unwrap(), 1);
}
