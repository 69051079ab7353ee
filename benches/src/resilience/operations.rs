//! Long lists, and the gaps between leaders.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use distlock::{LockGuard, LockManager};
use futures_util::{StreamExt, stream};
use harness::tied;

use super::service::{Store, connect, hold, lost, seconds};
use super::{ROLE, Scenario};

pub(super) const ABOUT: &str = "\
# Lists, leaders and jobs

Client and servers share the machine. etcd and ZooKeeper have three members. Each row is one run of a release build.";

pub(super) const LISTS: Scenario = Scenario {
    name: "lists",
    title: "Lists",
    about: "`locks.list(\"\")` reads all locks, as the median of three lists. Meanwhile another lock manager renews 100 of them with a `ttl` of \
            3 s, and one task of it pings the store. Kubernetes has a tenth of the locks.",
    columns: &[
        "10,000 locks, s",
        "100,000 locks, s",
        "ratio",
        "slowest ping, ms",
        "locks lost",
    ],
    cases: &["Redis", "PostgreSQL", "etcd", "ZooKeeper", "Kubernetes"],
    run: |case| Box::pin(lists(case)),
};

pub(super) const LEADERS: Scenario = Scenario {
    name: "leaders",
    title: "Leaders",
    about: "Five processes call `lead` with a `ttl` of 5 s. These are the seconds from a fault of the leader until the next one begins.",
    columns: &["killed", "paused", "revoked", "shut down"],
    cases: LISTS.cases,
    run: |case| Box::pin(leaders(case)),
};

/// A ZooKeeper session has room for this many.
const PER_MANAGER: usize = 4_950;

async fn lists(case: &str) -> String {
    let store = Store::start(case).await;
    let url = store.url_at(&store.address())
        + if case == "ZooKeeper" {
            "?session_timeout=4000"
        } else {
            ""
        };
    let (locks, holder) = (connect(url.clone()).await, store.connect().await);
    let (mut guards, mut times, mut slowest, mut losses) =
        (Vec::new(), Vec::new(), Duration::ZERO, 0);
    for count in [10_000, 100_000].map(|count| {
        if case == "Kubernetes" {
            count / 10
        } else {
            count
        }
    }) {
        fill(&url, &mut guards, count - 100).await;
        let short = hold(&holder, &format!("short:{count}"), 100, seconds(3)).await;
        let mut three = Vec::new();
        let listing = async {
            for _ in 0..3 {
                let begin = Instant::now();
                assert_eq!(locks.list("").into_vec().await.unwrap().len(), count);
                three.push(begin.elapsed().as_secs_f64());
            }
        };
        let pinging = async {
            loop {
                let begin = Instant::now();
                holder.ping().await.unwrap();
                slowest = slowest.max(begin.elapsed());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! { () = listing => {}, () = pinging => {} }
        three.sort_by(f64::total_cmp);
        times.push(three[1]);
        losses += lost(&short) + lost(&guards);
        for guard in short {
            drop(guard.release().await);
        }
    }
    // Nobody needs the releases.
    std::mem::forget(guards);
    format!(
        "{:.2} | {:.2} | {:.1} | {} | {losses}",
        times[0],
        times[1],
        times[1] / times[0],
        slowest.as_millis()
    )
}

/// Adds locks that need no renewal for a while.
async fn fill(url: &str, guards: &mut Vec<LockGuard>, count: usize) {
    while guards.len() < count {
        let locks = LockManager::builder()
            .url(url)
            .ttl(seconds(3_600))
            .command_timeout(seconds(60))
            .build()
            .await
            .unwrap();
        let numbers = guards.len()..count.min(guards.len() + PER_MANAGER);
        let acquired =
            stream::iter(numbers).map(|number| locks.lock(format!("order:{number}")).acquire());
        guards.extend(
            acquired
                .buffer_unordered(64)
                .map(Result::unwrap)
                .collect::<Vec<_>>()
                .await,
        );
    }
}

async fn leaders(case: &str) -> String {
    if case.contains("://") {
        return candidate(case).await;
    }
    let store = Store::start(case).await;
    let (locks, (sender, terms), mut candidates) =
        (store.connect().await, mpsc::channel(), Vec::new());
    for number in 0..5 {
        let mut command: Command = tied::tied(std::env::current_exe().unwrap());
        command
            .args([ROLE, LEADERS.name, &store.url_at(&store.address())])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let (mut child, sender) = (tied::spawn(command).await, sender.clone());
        let lines = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .map_while(Result::ok);
        std::thread::spawn(move || {
            lines
                .filter(|line| line == "leads")
                .try_for_each(|_| sender.send(number))
        });
        candidates.push(child);
    }
    let next = || tokio::task::block_in_place(|| terms.recv_timeout(seconds(60)).unwrap());
    let (mut leader, mut gaps) = (next(), Vec::new());
    for fault in LEADERS.columns {
        tokio::time::sleep(seconds(3)).await;
        let (begin, process) = (Instant::now(), &mut candidates[leader]);
        match *fault {
            "killed" => tied::end(process),
            "paused" => tied::stop(process),
            "revoked" => drop(locks.revoke("leader").await.unwrap()),
            _ => drop(process.stdin.take()),
        }
        leader = next();
        gaps.push(format!("{:.3}", begin.elapsed().as_secs_f64()));
    }
    candidates.iter_mut().for_each(tied::end);
    gaps.join(" | ")
}

/// Campaigns until its input ends.
async fn candidate(url: &str) -> String {
    let locks = LockManager::connect(url).await.unwrap();
    let leading = tokio::spawn(
        locks
            .lock("leader")
            .ttl(seconds(5))
            .lead(|lease| async move {
                println!("leads");
                lease.stopping().await;
            }),
    );
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count())
        .await
        .unwrap();
    locks.shutdown(seconds(10)).await;
    format!("{:?}", leading.await.unwrap().unwrap())
}
