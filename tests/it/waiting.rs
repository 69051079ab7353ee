//! The queue in Redis.
//!
//! `faults` has the death of holders, waiters and servers, and lost messages; `signs` how
//! a holder knows that others wait.

mod faults;
mod places;
mod signs;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distlock::LockManager;
use redis::cmd;

use crate::calls::{Failure, connect, redis_key};
use harness::eventually::{eventually, soon};
use harness::process::{Child, emit};
use harness::server::Server;

const LONG: Duration = Duration::from_secs(60);

/// For how long a waiter that is silent stands in the way: a second to be passed over, a second in which a lock that was
/// handed over to it can be claimed, and as much for two slow cores.
const A_GHOST: Duration = Duration::from_secs(4);

fn line_of(key: &str) -> String {
    format!("{}:line", redis_key(key))
}

async fn length(server: &Server, key: &str) -> u64 {
    server.query(cmd("ZCOUNT").arg(line_of(key)).arg(0).arg("+inf")).await.unwrap()
}

/// Returns once so many stand in the server's line.
async fn stand_in_line(server: &Server, key: &str, many: u64) {
    eventually("the line to form", || async { length(server, key).await == many }).await;
}

/// A call that waits, and notes its name when it has the lock.
fn waits(manager: &LockManager, name: u32, order: &Arc<Mutex<Vec<u32>>>) -> tokio::task::JoinHandle<()> {
    let (request, order) = (manager.lock("k").wait(LONG), order.clone());
    tokio::spawn(async move {
        let guard = request.acquire().await.unwrap();
        order.lock().unwrap().push(name);
        guard.release().await.unwrap();
    })
}

async fn all(tasks: Vec<tokio::task::JoinHandle<()>>) {
    for task in tasks {
        soon("a waiter to get its turn", task).await.unwrap();
    }
}

/// When the first in line was last heard of.
async fn first_sign(server: &Server, key: &str) -> Option<String> {
    let line = format!("{}:line", redis_key(key));
    let first: Vec<String> = server
        .query(cmd("ZRANGE").arg(&line).arg(0).arg("+inf").arg("BYSCORE").arg("LIMIT").arg(0).arg(1))
        .await
        .unwrap();
    server.query(cmd("ZSCORE").arg(&line).arg(first.first()?.replacen('q', "s", 1))).await.unwrap()
}

#[tokio::test]
async fn the_next_of_its_manager_takes_the_place_of_one_that_gives_up() {
    let server = Server::start().await;
    let holder = connect(&server.url()).await;
    let guard = holder.lock("k").acquire().await.unwrap();
    let (early, late) = (connect(&server.url()).await, connect(&server.url()).await);
    let order = Arc::new(Mutex::new(Vec::new()));
    let gives_up = tokio::spawn(early.lock("k").wait(LONG).acquire());
    stand_in_line(&server, "k", 1).await;
    let second = waits(&early, 1, &order);
    tokio::task::yield_now().await;
    let third = waits(&late, 2, &order);
    stand_in_line(&server, "k", 2).await;
    // Right after a sign of life it has nothing under way: who is dropped in the middle of a request leaves no place behind.
    for _ in 0..3 {
        let last = first_sign(&server, "k").await;
        eventually("a sign of life", || async { first_sign(&server, "k").await != last }).await;
    }
    gives_up.abort();
    // The new first gives its sign of life in the old one's place.
    eventually("the place to be taken over", || async { length(&server, "k").await == 2 }).await;
    guard.release().await.unwrap();
    all(vec![second, third]).await;
    assert_eq!(*order.lock().unwrap(), [1, 2]);
}

/// A role: waits for the lock with so many tasks, and says so when one has it.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn wait_in_a_child(arguments: &[&str]) {
    let [url, tasks] = arguments[..] else { panic!("{arguments:?}") };
    let manager = connect(url).await;
    let tasks: Vec<_> = (0..tasks.parse().unwrap())
        .map(|_| {
            let request = manager.lock("k").ttl(Duration::from_secs(3)).wait(LONG);
            tokio::spawn(async move {
                let guard = request.acquire().await.unwrap();
                emit("holds", guard.lease().token());
                // As long as this process lives.
                std::future::pending::<()>().await;
            })
        })
        .collect();
    emit("waits", "");
    for task in tasks {
        task.await.unwrap();
    }
}

/// A role: locks many keys once each, and says how large the process is after a tenth of them and at the end.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn lock_many_keys(arguments: &[&str]) {
    let [url, count] = arguments[..] else { panic!("{arguments:?}") };
    let (manager, count): (_, u64) = (connect(url).await, count.parse().unwrap());
    let next = AtomicU64::new(0);
    let until = |end: u64| {
        let (manager, next) = (&manager, &next);
        async move {
            loop {
                let key = next.fetch_add(1, Ordering::Relaxed);
                if key >= end {
                    return;
                }
                let request = manager.lock(format!("many:{key}"));
                let request = if key % 2 == 0 { request.wait(LONG) } else { request };
                request.run(async { Ok::<_, Failure>(()) }).await.unwrap();
            }
        }
    };
    let in_parallel = async |end: u64| {
        next.store(next.load(Ordering::Relaxed).min(end), Ordering::Relaxed);
        tokio::join!(until(end), until(end), until(end), until(end), until(end), until(end), until(end), until(end));
        emit("pages", std::fs::read_to_string("/proc/self/statm").unwrap());
    };
    in_parallel(count / 10).await;
    next.store(count / 10, Ordering::Relaxed);
    in_parallel(count).await;
}

#[cfg(feature = "thorough")]
#[tokio::test]
async fn two_hundred_thousand_keys_leave_nothing_on_the_server_nor_in_the_client() {
    let server = Server::start().await;
    let child = Child::spawn("waiting: lock many keys", &[&server.url(), "200000"]).await;
    let resident = async || {
        let pages = child.event_within(5 * LONG, "pages").await;
        pages.split(' ').nth(1).unwrap().parse::<u64>().unwrap()
    };
    let (early, late) = (resident().await, resident().await);
    assert!(late < early + early / 4, "{early} pages after a tenth of the keys, {late} after all of them");
    assert_eq!(server.dbsize().await, 0);
}
