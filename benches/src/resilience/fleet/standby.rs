//! Measures one service instance on each store, first while it is idle and then while it waits to
//! take over from a leader.

use std::fs;

use tokio::time::sleep;

use super::election::Election;
use crate::forwarder::{self, Effect};
use crate::resilience::Scenario;
use crate::resilience::service::{Store, seconds};

pub(in crate::resilience) const STANDBY: Scenario = Scenario {
    name: "fleet/standby",
    title: "One replica on each store",
    about: "A replica has used one lock, 15 s earlier. It is idle for 20 s, and then the only standby of a leader for 30 s. It names its \
            store by an address, so no thread looks up a host name. The packets are those that it sends. On files, they are the `read` \
            calls of the process, with the leader's. Then a second standby joins, and two leaders in a row shut down.",
    columns: &[
        "threads",
        "idle, packets/s",
        "standby, packets/s",
        "handover, s",
        "the next, s",
    ],
    cases: &[
        "Redis",
        "PostgreSQL",
        "MariaDB",
        "etcd",
        "ZooKeeper",
        "Kubernetes",
        "files",
    ],
    run: |case| Box::pin(run(case)),
};

async fn run(case: &str) -> String {
    let store = Store::start(case).await;
    let address = store.address();
    let forwarded = address
        .split(',')
        .map(|server| forwarder::before(server.to_owned(), Effect::CountPackets));
    let address = forwarded.collect::<Vec<_>>().join(",");

    let before = thread_names();
    let locks = store.connect_at(&address).await;
    drop(locks.lock("k").wait(seconds(60)).acquire().await.unwrap());
    sleep(seconds(15)).await;
    let idle = packet_rate(&store, 20).await;

    // Find the threads that distlock has started by looking for new thread names. This excludes the
    // forwarder's threads, which have the same name as this process.
    let mut added = thread_names();
    added.retain(|name| !before.contains(name));

    let mut election = Election::among(&[store.connect().await]).await;
    election.join(locks);
    sleep(seconds(5)).await;
    let standby = packet_rate(&store, 30).await;

    election.join(store.connect().await);
    sleep(seconds(3)).await;
    let first = election.hand_over().await;
    let second = election.hand_over().await;
    format!(
        "{} | {idle:.2} | {standby:.2} | {first:.3} | {second:.3}",
        added.len()
    )
}

/// Returns the number of packets per second, measured over `window` seconds.
async fn packet_rate(store: &Store, window: u64) -> f64 {
    let count = || match store {
        Store::Files(_) => read_calls(),
        _ => forwarder::requests(),
    };
    let before = count();
    sleep(seconds(window)).await;
    (count() - before) as f64 / window as f64
}

fn read_calls() -> usize {
    let counts = fs::read_to_string("/proc/self/io").unwrap();
    let calls = counts.lines().find_map(|line| line.strip_prefix("syscr: "));
    calls.unwrap().parse().unwrap()
}

fn thread_names() -> Vec<String> {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
        .collect()
}
