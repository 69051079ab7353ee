//! Tests the long-lived etcd leases to which at-most-once calls attach their in-progress markers.
//! Such a lease must be revoked once it has no keys left, and never earlier.

use harness::proxy::Way;
use serde_json::Value;
use tokio::time::sleep;

use super::*;

const YEAR: Duration = Duration::from_hours(365 * 24);

async fn pay_once(locks: &LockManager, key: &str, outcome: Result<u8, LockError>) {
    let is_ok = outcome.is_ok();
    let request = locks.lock(key).idempotent(LONG).name("work").at_most_once();
    let returned = request.keep_doubt(YEAR).run(ready(outcome)).await;
    assert!(is_ok == returned.is_ok(), "{returned:?}");
}

/// Returns the granted TTL of a lease in seconds, or 0 if the lease is gone.
async fn length(etcd: &Etcd, id: &Value) -> u64 {
    let found = etcd.post("lease/timetolive", &json!({ "ID": id })).await;
    let seconds = found["grantedTTL"].as_str();
    seconds.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the ids of the leases that last for about a year.
async fn long_leases(etcd: &Etcd) -> Vec<Value> {
    let all = etcd.post("lease/leases", &json!({})).await;
    let mut long = Vec::new();
    for lease in all["leases"].as_array().into_iter().flatten() {
        if length(etcd, &lease["ID"]).await >= YEAR.as_secs() {
            long.push(lease["ID"].clone());
        }
    }
    long
}

#[tokio::test]
async fn a_process_revokes_its_own_empty_leases() {
    let (etcd, locks) = single().await;
    pay_once(&locks, "first", Ok(1)).await;
    eventually("the revocation", async || {
        long_leases(&etcd).await.is_empty()
    })
    .await;
    pay_once(&locks, "second", Ok(1)).await;
    assert_eq!(long_leases(&etcd).await.len(), 1);
    locks.shutdown(LONG).await;
    // Dropping the lock manager cancels the timer that would otherwise revoke the lease later.
    drop(locks);
    eventually("the revocation", async || {
        long_leases(&etcd).await.is_empty()
    })
    .await;
    assert_eq!(etcd.list("lock:%results/").await.len(), 2);
}

#[tokio::test]
async fn a_new_process_revokes_empty_leases_left_by_other_processes() {
    let (etcd, locks) = single().await;
    pay_once(&locks, "doubt", Err(LockError::NotInstalled)).await;
    locks.shutdown(LONG).await;
    for order in 0..20 {
        pay_once(&connect(etcd.url()).await, &format!("order:{order}"), Ok(1)).await;
    }
    eventually("the revocations", async || {
        let _starting = connect(etcd.url()).await;
        sleep(SHORT_TTL / 4).await; // Give the process time for its sweep.
        long_leases(&etcd).await.len() == 1
    })
    .await;
    let reader = connect(etcd.url()).await;
    assert!(reader.doubt("doubt").await.unwrap().is_some());
}

/// Before a process revokes a lease, it deletes the lease's key under `%leases/revocable/`, which
/// stops anyone from attaching new keys to the lease. The test deletes that key itself, to simulate
/// a process that is about to revoke the lease.
#[tokio::test]
async fn no_key_is_attached_to_a_lease_that_is_about_to_be_revoked() {
    let (etcd, locks) = single().await;
    pay_once(&locks, "first", Ok(1)).await;
    let closed = long_leases(&etcd).await;
    for (name, _) in etcd.list("lock:%leases/revocable/").await {
        etcd.delete(&name).await;
    }
    pay_once(&locks, "doubt", Err(LockError::NotInstalled)).await;
    for id in closed {
        let keys = etcd
            .post("lease/timetolive", &json!({ "ID": id, "keys": true }))
            .await;
        assert!(
            keys["keys"].as_array().is_none_or(|keys| keys.len() == 1),
            "{keys}"
        );
    }
    assert!(locks.doubt("doubt").await.unwrap().is_some());
}

#[tokio::test]
async fn shutdown_waits_for_the_background_cleanup_to_finish() {
    let etcd = Options::single("").start().await;
    let url_at = |address: &str| format!("etcd://{address}");
    shutdown::waits_for_the_sweep(&etcd.addresses[0], url_at, "%leases/revocable0").await;
}

/// Waits until the timer of the current hour has a lease, and returns the lease's ID.
async fn lease_of_the_timer(etcd: &Etcd) -> String {
    let find = async || {
        let mut leases = etcd.leases().await.into_iter();
        leases.find(|lease| lease.keys == ["lock:%hour"])
    };
    eventually("the timer", async || find().await.is_some()).await;
    find().await.unwrap().id
}

/// If the timer's lease started before the hour was counted, a delay in between would shorten the
/// hour, and leases with results would be revoked too early.
#[tokio::test]
async fn the_timer_of_an_hour_starts_after_the_hour_is_counted() {
    let etcd = Options::single("").start().await;
    let proxy = Proxy::start_before(etcd.addresses[0].clone(), free_port()).await;

    // The first request reads the counter, and the second advances it.
    proxy.arm("%hours", 1, Trip::Hold(Way::Requests));
    let locks = builder(format!("etcd://{}", proxy.address()));
    let _locks = locks.build_lazy().unwrap();
    proxy.tripped(1).await;
    let earlier = etcd.leases().await;
    proxy.pass();

    let timer = lease_of_the_timer(&etcd).await;
    assert!(earlier.iter().all(|lease| lease.id != timer));
}

#[tokio::test]
async fn a_new_process_starts_the_timer_of_a_process_that_has_exited() {
    let etcd = Options::single("").start().await;
    etcd.put("lock:%hour", "").await;

    let _locks = connect(etcd.url()).await;
    lease_of_the_timer(&etcd).await;
    let counter = etcd.list("lock:%hours").await;
    assert!(counter.is_empty(), "another hour was counted");
}
