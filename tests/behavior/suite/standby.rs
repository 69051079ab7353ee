//! A standby costs its store little, and still takes over. The simulation has the exact times.

use tokio::task::JoinSet;

use super::*;

tests![
    takes_over_twice_in_a_row,
    takes_a_released_permit(Shared),
    sends_one_request_a_second(Proxies),
];

/// The time in which a candidate is refused, and begins to poll.
const SETTLING: Duration = Duration::from_millis(1_500);

/// The ttl outlasts the test, so each standby has to notice a release.
async fn takes_over_twice_in_a_row(cx: &Context) {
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

async fn takes_a_released_permit(cx: &Context) {
    let _kept = hold(cx.other.lock("k").permits(2)).await;
    let released = hold(cx.other.lock("k").permits(2)).await;

    let mut standby = Box::pin(cx.locks.lock("k").permits(2).lead(async |_| ()));
    tokio::time::timeout(SETTLING, &mut standby)
        .await
        .unwrap_err();

    released.release().await.unwrap();
    assert_eq!(standby.await.unwrap(), Some(()));
}

async fn sends_one_request_a_second(cx: &Context) {
    // A proxy counts packets, and some stores have further ones beside the standby's read. Each
    // limit holds in every window of the steady state, wherever that window begins.
    let packets_a_second = match cx.url().split_once("://").unwrap().0 {
        // The sentinels' own requests pass the same proxies.
        "redis-sentinel" => return,
        // A lock manager in use refreshes the map of slots once a second.
        "redis-cluster" => 2.5,
        // The leader pings every two seconds, to keep a connection for its renewals.
        "mysql" => 2.0,
        // HTTP/2 acknowledges a reply, and the standby has a place in the queue.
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

    // On a slow machine, the first windows may still have the requests of the start.
    until("a window with few requests to each server", async || {
        let (begin, before) = (Instant::now(), requests());
        sleep(Duration::from_secs(10)).await;

        let mut sent = requests().into_iter().zip(before);
        let limit = begin.elapsed().mul_f64(packets_a_second).as_secs();
        sent.all(|(after, before)| after - before <= limit)
    })
    .await;
}
