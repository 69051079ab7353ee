//! Tests a rolling deployment, which replaces three instances (replicas) of the service one by one
//! under load, and then rolls back.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_util::future::join_all;
use harness::eventually::within;
use harness::server::Server;
use reqwest::StatusCode;

use crate::replica::{Replica, post};
use crate::{BARE, LONG};

/// The number of clients per replica. They all request the same order nonstop, so its lock is never
/// idle.
const CLIENTS: usize = 2;

/// How many requests each replica has to serve before the next one is replaced.
const REQUESTS: usize = 20;

/// One of the three backends that the simulated load balancer sends requests to.
struct Target {
    /// Each in-flight request holds a clone of this `Rc`, so the reference count shows when an old
    /// replica has drained.
    replica: RefCell<Rc<Replica>>,
    served: Cell<usize>,
}

#[tokio::test]
async fn old_and_new_handlers_never_overlap_when_they_use_the_same_redis_key() {
    assert_eq!(overlaps_of_deployment(BARE).await, 0);
}

#[tokio::test]
async fn old_and_new_handlers_overlap_when_they_use_different_redis_keys() {
    assert!(overlaps_of_deployment("").await > 0);
}

/// Deploys and rolls back, and returns how many handlers overlapped. Every request must succeed.
async fn overlaps_of_deployment(query: &str) -> u64 {
    let redis = Server::start().await;
    let targets = join_all((0..3).map(async |_| Target {
        replica: RefCell::new(Rc::new(Replica::start("before", &redis, query).await)),
        served: Cell::new(0),
    }))
    .await;
    let is_over = Cell::new(false);
    let clients = targets.iter().cycle().take(CLIENTS * targets.len());
    let load = join_all(clients.map(|target| send_requests(target, &is_over)));
    let deployment = async {
        for version in ["after", "before"] {
            for target in &targets {
                replace(target, Replica::start(version, &redis, query).await).await;
                until_all_have_served(&targets).await;
            }
        }
        is_over.set(true);
    };
    tokio::join!(load, deployment);
    let overlaps = redis.get("overlaps").await;
    let overlaps = overlaps.map_or(0, |count| count.parse().unwrap());
    let served: usize = targets.iter().map(|target| target.served.get()).sum();
    println!("`{query}`: {served} requests, {overlaps} overlaps");
    overlaps
}

async fn send_requests(target: &Target, is_over: &Cell<bool>) {
    while !is_over.get() {
        let replica = target.replica.borrow().clone();
        let (status, _) = post(&replica.url, "/orders/42/ship").await;
        assert_eq!(status, StatusCode::OK);
        target.served.set(target.served.get() + 1);
    }
}

/// Routes new requests to `new`, and stops the old replica once its requests have finished.
async fn replace(target: &Target, new: Replica) {
    let old = target.replica.replace(Rc::new(new));
    let is_drained = async || Rc::strong_count(&old) == 1;
    within(2 * LONG, "the old replica to drain", is_drained).await;
    old.terminate();
    Rc::into_inner(old).unwrap().ended().await;
}

/// Waits until each replica has served more requests, which shows that neither version starves the
/// other.
async fn until_all_have_served(targets: &[Target]) {
    let goals: Vec<_> = targets
        .iter()
        .map(|it| it.served.get() + REQUESTS)
        .collect();
    for (target, goal) in targets.iter().zip(goals) {
        let has_served = async || target.served.get() >= goal;
        within(2 * LONG, "a replica to serve requests", has_served).await;
    }
}
