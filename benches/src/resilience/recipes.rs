//! Compares distlock with the locks that the etcd and ZooKeeper clients provide, and with a plain
//! Lease on Kubernetes.

use std::sync::Arc;
use std::time::Instant;

use distlock::{LockError, LockManager};
use harness::zookeeper::client::{Acls, Client, CreateMode, LockOptions, LockPrefix};
use tokio::task::JoinSet;
use tracing::{Instrument, info_span};

use super::Scenario;
use super::lease_by_hand::LeaseByHand;
use super::service::{Store, seconds};
use crate::statistics::Spread;

pub(super) const ABOUT: &str = "\
# Speed on etcd, ZooKeeper and Kubernetes

Three servers with their defaults share the machine with a release build of the client, which connects to the leader. Kubernetes is one API \
server with one etcd.";

pub(super) const FREE: Scenario = Scenario {
    name: "recipes",
    title: "A free lock",
    about: "Each task acquires and releases locks in a loop: a new key for each call, or always its own. The other lock is that of \
            `etcd-client` 0.21, with one lease for all calls, or the Curator recipe of `zookeeper-client` 0.11. distlock has `wait`, as they do. \
            On Kubernetes, hand-written code creates a Lease, and deletes it. \
            The figures are medians of nine rounds, in which each has half a second. The quartiles are in parentheses.",
    columns: &[
        "the other lock, calls/s",
        "distlock, calls/s",
        "of the other lock",
    ],
    cases: &titles(),
    run: |title| Box::pin(free(Case::with_title(title))),
};

const CASES: [Case; 12] = [
    Case::new("etcd, new keys, 1 task", "etcd", Keys::New, 1),
    Case::new("etcd, new keys, 64 tasks", "etcd", Keys::New, 64),
    Case::new("etcd, own key, 1 task", "etcd", Keys::Own, 1),
    Case::new("etcd, own key, 64 tasks", "etcd", Keys::Own, 64),
    Case::new("ZooKeeper, new keys, 1 task", "ZooKeeper", Keys::New, 1),
    Case::new("ZooKeeper, new keys, 64 tasks", "ZooKeeper", Keys::New, 64),
    Case::new("ZooKeeper, own key, 1 task", "ZooKeeper", Keys::Own, 1),
    Case::new("ZooKeeper, own key, 64 tasks", "ZooKeeper", Keys::Own, 64),
    Case::new("Kubernetes, new keys, 1 task", "Kubernetes", Keys::New, 1),
    Case::new(
        "Kubernetes, new keys, 64 tasks",
        "Kubernetes",
        Keys::New,
        64,
    ),
    Case::new("Kubernetes, own key, 1 task", "Kubernetes", Keys::Own, 1),
    Case::new("Kubernetes, own key, 64 tasks", "Kubernetes", Keys::Own, 64),
];

/// A benchmark case, which is one row of the report. The title is only a label, and doesn't affect
/// what is measured.
#[derive(Clone, Copy)]
struct Case {
    title: &'static str,
    /// The store's name, as `Store::start` expects it.
    store: &'static str,
    keys: Keys,
    tasks: u64,
}

#[derive(Clone, Copy)]
enum Keys {
    /// Each call locks a new key.
    New,
    /// Each task always locks the same key.
    Own,
}

impl Case {
    const fn new(title: &'static str, store: &'static str, keys: Keys, tasks: u64) -> Case {
        Case {
            title,
            store,
            keys,
            tasks,
        }
    }

    fn with_title(title: &str) -> Case {
        let case = CASES.into_iter().find(|case| case.title == title);
        case.expect("a known case")
    }
}

const fn titles() -> [&'static str; CASES.len()] {
    let mut titles = [""; CASES.len()];
    let mut index = 0;
    while index < CASES.len() {
        titles[index] = CASES[index].title;
        index += 1;
    }
    titles
}

enum Contender {
    Distlock(LockManager),
    Etcd(Box<etcd_client::LockClient>, i64),
    ZooKeeper(Client),
    Kubernetes(LeaseByHand),
}

impl Contender {
    async fn other(store: &Store, address: &str) -> Contender {
        if let Store::Kubernetes(cluster) = store {
            return Contender::Kubernetes(LeaseByHand::new(cluster, "locks"));
        }
        if let Store::ZooKeeper(_) = store {
            return Contender::ZooKeeper(
                Client::connector()
                    .with_session_timeout(seconds(40))
                    .connect(address)
                    .await
                    .unwrap(),
            );
        }
        let mut client = etcd_client::Client::connect([address], None).await.unwrap();
        Contender::Etcd(
            Box::new(client.lock_client()),
            client.lease_grant(600, None).await.unwrap().id(),
        )
    }

    async fn cycle(&self, key: &str) {
        match self {
            Contender::Distlock(locks) => {
                locks
                    .lock(key)
                    .wait(seconds(10))
                    .run(async { Ok::<_, LockError>(()) })
                    .await
                    .unwrap();
            }
            Contender::Etcd(client, lease) => {
                let mut client = client.clone();
                let held = client
                    .lock(
                        key,
                        Some(etcd_client::LockOptions::new().with_lease(*lease)),
                    )
                    .await
                    .unwrap();
                client.unlock(held.key()).await.unwrap();
            }
            Contender::Kubernetes(leases) => leases.cycle(key).await,
            Contender::ZooKeeper(client) => {
                let (parent, containers) = (
                    format!("/{key}"),
                    CreateMode::Container.with_acls(Acls::anyone_all()),
                );
                let options = LockOptions::new(Acls::anyone_all())
                    .with_ancestor_options(containers)
                    .unwrap();
                let held = client
                    .lock(
                        LockPrefix::new_curator(&parent, "lock-").unwrap(),
                        &[],
                        options,
                    )
                    .await
                    .unwrap();
                // Delete the znode explicitly and leak the guard. Dropping the guard wouldn't wait
                // for the server's reply, and would delete the znode a second time.
                client.delete(held.lock_path(), None).await.unwrap();
                std::mem::forget(held);
            }
        }
    }
}

async fn free(case: Case) -> String {
    crate::install_subscriber();
    let store = Store::start(case.store).await;
    let leader = &match store.quorum() {
        Some(quorum) => quorum.addresses[quorum.leader().await].clone(),
        None => store.address(),
    };
    let contenders = [
        Contender::other(&store, leader).await,
        Contender::Distlock(store.connect_at(leader).await),
    ]
    .map(Arc::new);
    ratio(case, &contenders).await
}

async fn ratio(case: Case, contenders: &[Arc<Contender>; 2]) -> String {
    // ZooKeeper's JVM needs several rounds to compile its hot code.
    let warm_up = match *contenders[0] {
        Contender::ZooKeeper(_) => 12,
        _ => 1,
    };

    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..warm_up + 9 {
        for side in [round % 2, 1 - round % 2] {
            let rate = rate(&contenders[side], case.tasks, case.keys).await;
            rates[side].extend((round >= warm_up).then_some(rate));
        }
    }
    let [other, ours] = rates
        .each_ref()
        .map(|rates| Spread::of(rates.clone()).unwrap().median);
    let Spread { median, low, high } = Spread::of_ratios(&rates[1], &rates[0]).unwrap();
    format!("{other:.0} | {ours:.0} | **{median:.2}** ({low:.2} to {high:.2})")
}

async fn rate(contender: &Arc<Contender>, tasks: u64, keys: Keys) -> f64 {
    let begin = Instant::now();
    let calls = |task| {
        let contender = contender.clone();
        async move {
            let mut calls = 0.0;
            while begin.elapsed() < seconds(1) / 2 {
                let id = match keys {
                    Keys::New => fastrand::u64(..),
                    Keys::Own => task,
                };
                contender.cycle(&format!("order:{id}")).await;
                calls += 1.0;
            }
            calls
        }
    };
    (0..tasks)
        .map(|task| calls(task).instrument(info_span!("request")))
        .collect::<JoinSet<_>>()
        .join_all()
        .await
        .iter()
        .sum::<f64>()
        / begin.elapsed().as_secs_f64()
}
