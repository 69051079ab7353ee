//! Tests three instances (replicas) of a service that share a real Redis server. Each instance has
//! a job, a `#[once]` function and a leader task, all of which call a real HTTP server.

use std::future::pending;
use std::time::UNIX_EPOCH;

use distlock::LockManager;
use harness::eventually::{SOON, eventually, soon};
use harness::process::{Child, emit};
use harness::server::Server;

use crate::api::{Api, REPLY};
use crate::bodies::reqwest::{Error, Reply, work};

const DUE_TIMES: usize = 5;

#[distlock::scheduled(key = "ping", every = "1s", due = due)]
async fn ping(api: String) -> Result<(), Error> {
    let due = due.duration_since(UNIX_EPOCH)?.as_secs();
    reqwest::get(format!("{api}ping/{due}")).await?;
    Ok(())
}

#[distlock::once(key = "invoice:<id>", idempotent = "24h")]
async fn send_invoice(api: String, id: u64) -> Result<Reply, Error> {
    work(format!("{api}invoice/{id}")).await
}

/// Runs one instance of the service until its process is killed.
#[tokio::main]
pub(crate) async fn serve(store: &str, api: String) {
    let locks = LockManager::builder().url(store).connect_timeout(SOON);
    let locks = locks.command_timeout(SOON).build().await.unwrap();
    let job = locks.spawn_job(ping(api.clone()));

    let url = format!("{api}leader");
    tokio::spawn(locks.lock("leader").lead(move |_| {
        let url = url.clone();
        async {
            work(url).await.unwrap();
            pending::<()>().await;
        }
    }));

    let invoice = tokio::spawn(locks.scope(send_invoice(api, 7)));
    emit("invoice", invoice.await.unwrap().unwrap());
    job.await.unwrap().unwrap();
}

#[tokio::test]
async fn three_service_instances_never_send_a_duplicate_request() {
    let (redis, api) = (Server::start().await, Api::start().await);
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(Child::spawn("replica", &[&redis.url(), &api.url]).await);
    }
    for replica in &replicas {
        assert_eq!(soon("the invoice", replica.event("invoice")).await, REPLY);
    }

    // From here on, all three instances compete for each scheduled run of the job.
    let count = |prefix: &str| {
        let requests = api.requests();
        requests.iter().filter(|it| it.starts_with(prefix)).count()
    };
    let earlier = count("ping/");
    eventually("the leader and the job send their requests", || async {
        count("leader") > 0 && count("ping/") >= earlier + DUE_TIMES
    })
    .await;

    // Check that no request was sent twice. Missing requests are allowed, because a slow machine
    // may skip a scheduled run.
    let mut requests = api.requests();
    println!("{requests:?}");
    requests.sort();
    assert!(
        requests.is_sorted_by(|one, next| one < next),
        "{requests:?}"
    );
    assert_eq!(count("invoice/"), 1);
}
