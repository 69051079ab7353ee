//! Tests that a standby, which is a candidate waiting to become the leader, puts little load on the
//! store but still takes over. The simulation tests check the exact timing.

use tokio::task::JoinSet;

use super::*;

tests![
    three_candidates_become_leader_one_after_another,
    a_standby_becomes_a_leader_when_a_semaphore_permit_is_released(Shared),
    a_standby_polls_about_once_a_second(Proxies),
];

/// How long to wait for a candidate to find the lock busy and start polling.
const SETTLING: Duration = Duration::from_millis(1_500);

/// The ttl is longer than the test, so each standby can only take over by noticing a release.
async fn three_candidates_become_leader_one_after_another(cx: &Context) {
    let terms = &RefCell::new(Vec::new());
    let candidate = async |_| {
        let locks = cx.manager().await;
        let task = async |_| {
            terms.borrow_mut().push("begin");
            sleep(SETTLING).await;
            terms.borrow_mut().push("end");
        };
        locks.lock("k").lead(task).await.unwrap();
    };

    join_all((0..3).map(candidate)).await;
    assert_eq!(terms.take(), ["begin", "end"].repeat(3));
}

async fn a_standby_becomes_a_leader_when_a_semaphore_permit_is_released(cx: &Context) {
    let _kept = hold(cx.other.lock("k").permits(2)).await;
    let released = hold(cx.other.lock("k").permits(2)).await;

    let mut standby = Box::pin(cx.locks.lock("k").permits(2).lead(async |_| ()));
    tokio::time::timeout(SETTLING, &mut standby)
        .await
        .unwrap_err();

    released.release().await.unwrap();
    assert_eq!(standby.await.unwrap(), Some(()));
}

async fn a_standby_polls_about_once_a_second(cx: &Context) {
    // The allowed packet rate depends on the store, because the proxy counts all packets, not just
    // the standby's polls. Each limit is high enough for any measurement window after startup.
    let packets_a_second = match cx.url().split_once("://").unwrap().0 {
        // Skip this store, because Sentinel traffic goes through the same proxies and can't be told
        // apart from the standby's.
        "redis-sentinel" => return,
        // An active lock manager refreshes the slot map once a second.
        "redis-cluster" => 2.5,
        // The leader pings every two seconds to keep a connection open for its renewals.
        "mysql" => 2.0,
        // HTTP/2 acknowledges each reply, and the standby also maintains a queue entry.
        "etcd" => 3.3,
        // Both lock managers keep a session alive.
        "zookeeper" => 6.0,
        _ => 1.5,
    };

    let _leader = hold(cx.other.lock("k")).await;
    let _standby = JoinSet::from_iter([cx.locks.lock("k").lead(async |_| ())]);
    let requests = || {
        let proxies = cx.servers().proxies();
        proxies
            .iter()
            .map(|proxy| proxy.traffic().requests)
            .collect::<Vec<_>>()
    };
    sleep(SETTLING).await;

    // Repeat the measurement, because on a slow machine the first windows may still include startup
    // requests.
    until("a window with few requests to each server", async || {
        let (begin, before) = (Instant::now(), requests());
        sleep(Duration::from_secs(10)).await;

        let mut sent = requests().into_iter().zip(before);
        let limit = begin.elapsed().mul_f64(packets_a_second).as_secs();
        sent.all(|(after, before)| after - before <= limit)
    })
    .await;
}
