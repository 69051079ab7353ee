//! The threads and the requests of a lock manager that has nothing to do.

use std::fs;

use tokio::time::sleep;

use super::Scenario;
use super::service::{Store, seconds};
use crate::forwarder::{self, Effect};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "idle",
    title: "An idle lock manager",
    about: "A lock manager has used one lock, 15 s earlier. The packets are those that it sends in the next minute. It names its store by \
            an address, so no thread looks up a host name.",
    columns: &["threads", "packets a minute"],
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
    let guard = locks.lock("k").acquire().await.unwrap();
    guard.release().await.unwrap();
    sleep(seconds(15)).await;
    let sent = forwarder::requests();
    sleep(seconds(60)).await;
    // The forwarder's threads have the name of this process, so they don't count.
    let mut added = thread_names();
    added.retain(|name| !before.contains(name));
    format!("{} | {}", added.len(), forwarder::requests() - sent)
}

fn thread_names() -> Vec<String> {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
        .collect()
}
