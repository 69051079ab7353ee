//! Tests that a primary is only treated as isolated if both its replicas and most sentinels are
//! unreachable. A real partition is tested in `tests/partitions`.

use super::*;

#[rstest]
#[case::dead_replica(true, 0)]
#[case::dead_replica_and_its_sentinel(true, 1)]
#[case::dead_sentinels(false, 3)]
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_survives_losing_either_the_replica_or_a_majority_of_sentinels(
    #[case] is_replica_dead: bool,
    #[case] dead_sentinels: usize,
    #[values(0, 1)] acks: u32,
) {
    events::capture_logs();
    let guarded = Guarded::start(1).await;
    let manager = builder(guarded.url())
        .replica_acks(acks)
        .build()
        .await
        .unwrap();
    let guard = hold(manager.lock("k").ttl(SHORT_TTL)).await;

    if is_replica_dead {
        guarded.servers[1].kill();
    }
    for sentinel in &guarded.sentinels[..dead_sentinels] {
        sentinel.freeze();
    }

    // A lease that wasn't renewed would expire during this time.
    sleep(SHORT_TTL * 3 / 2).await;
    guard.lease().ensure_held().unwrap();
    let errors = events::logs_containing(Level::ERROR, &guarded.primary().address());
    assert!(!errors.concat().contains("isolated"), "{errors:?}");
}

/// The primary is treated as isolated because both its replica and most sentinels are down.
#[tokio::test]
#[ignore = "races a clock"]
async fn with_replica_acks_a_lock_is_lost_if_the_primary_is_isolated() {
    let guarded = Guarded::start(1).await;
    let manager = builder(guarded.url())
        .replica_acks(1)
        .build()
        .await
        .unwrap();
    let guard = hold(manager.lock("k").ttl(SHORT_TTL)).await;

    guarded.servers[1].freeze();
    guarded.sentinels[1].freeze();
    guarded.sentinels[2].freeze();
    soon("the lease to end", guard.lease().lost()).await;
}
