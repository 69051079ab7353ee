//! The long leases of marks are revoked once they are empty, and never with a key.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use tokio::time::sleep;

use super::*;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// The length of a mark's lease, in seconds.
const OF_A_MARK: u64 = YEAR.as_secs() + 8;

async fn pay_once(locks: &LockManager, key: &str, outcome: Result<u8, LockError>) {
    let is_ok = outcome.is_ok();
    let request = locks.lock(key).idempotent(LONG).at_most_once();
    let returned = request.keep_doubt(YEAR).run(ready(outcome)).await;
    assert!(is_ok == returned.is_ok(), "{returned:?}");
}

async fn times(etcd: &Etcd, id: &Value) -> (u64, u64) {
    let found = etcd.post("lease/timetolive", &json!({ "ID": id })).await;
    let number = |name| {
        found[name]
            .as_str()
            .and_then(|text: &str| text.parse().ok())
    };
    (
        number("grantedTTL").unwrap_or(0),
        number("TTL").unwrap_or(0),
    )
}

/// Returns the ids of the leases that last for about a year.
async fn long_leases(etcd: &Etcd) -> Vec<Value> {
    let all = etcd.post("lease/leases", &json!({})).await;
    let mut long = Vec::new();
    for lease in all["leases"].as_array().into_iter().flatten() {
        if times(etcd, &lease["ID"]).await.0 >= YEAR.as_secs() {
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
    // This ends the timer that would revoke the lease later.
    drop(locks);
    eventually("the revocation", async || {
        long_leases(&etcd).await.is_empty()
    })
    .await;
    assert_eq!(etcd.list("lock:%results/").await.len(), 2);
}

#[tokio::test]
async fn a_new_process_revokes_the_empty_leases_of_others() {
    let (etcd, locks) = single().await;
    pay_once(&locks, "doubt", Err(LockError::NotInstalled)).await;
    locks.shutdown(LONG).await;
    for order in 0..20 {
        pay_once(&connect(etcd.url()).await, &format!("order:{order}"), Ok(1)).await;
    }
    eventually("the revocations", async || {
        let _starting = connect(etcd.url()).await;
        sleep(SHORT / 4).await; // The process gets this time for its pass.
        long_leases(&etcd).await.len() == 1
    })
    .await;
    let reader = connect(etcd.url()).await;
    assert!(reader.doubt("doubt").await.unwrap().is_some());
}

/// Another process has closed the lease, and is about to revoke it.
#[tokio::test]
async fn a_closed_lease_gets_no_key() {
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

/// Sends the transaction with which `2e3d392` writes a result, or only the listing of its lease.
async fn write_as_before(etcd: &Etcd, lease: u8, result: Option<&str>) {
    let put = |key: String, value: &str| {
        let [key, value] = [&*key, value].map(|text| BASE64_STANDARD.encode(text));
        json!({ "requestPut": { "key": key, "value": value, "lease": lease } })
    };
    let mut puts = vec![put(format!("lock:%leases/0000008762.{lease:x}"), "")];
    puts.extend(result.map(|key| put(format!("lock:%results/{key}"), "text")));
    etcd.post("kv/txn", &json!({ "success": puts })).await;
}

/// This takes 90 s, because only its age tells that such a lease gets no more keys.
#[tokio::test]
async fn the_empty_leases_of_an_earlier_version_are_revoked() {
    let (empty, in_doubt, of_results, late, young) = (1, 2, 3, b'~', 5);
    let etcd = Options::single("").start().await;
    let grant = async |id: u8, seconds: u64, result| {
        etcd.post("lease/grant", &json!({ "ID": id, "TTL": seconds }))
            .await;
        write_as_before(&etcd, id, result).await;
    };
    grant(empty, OF_A_MARK, None).await;
    grant(in_doubt, OF_A_MARK, Some("in doubt")).await;
    grant(of_results, 243 << 17, None).await;
    grant(late, OF_A_MARK, None).await;
    while times(&etcd, &json!(late)).await.1 > OF_A_MARK - 72 {
        sleep(Duration::from_secs(1)).await;
    }
    grant(young, OF_A_MARK, None).await;

    // The first message with only this id looks the lease up, and the second one revokes it.
    let proxy = Proxy::start_before(etcd.addresses[0].clone(), free_port()).await;
    proxy.arm("\0\0\0\u{2}\u{8}~", 1, Trip::Late(Duration::from_secs(15)));
    let _locks = connect(format!("etcd://{}", proxy.address())).await;
    proxy.tripped(1).await;
    write_as_before(&etcd, late, Some("late")).await;

    eventually("the revocations", async || {
        let long = long_leases(&etcd).await;
        [empty, late]
            .iter()
            .all(|id| !long.contains(&json!(id.to_string())))
    })
    .await;
    for id in [in_doubt, of_results, young] {
        assert!(times(&etcd, &json!(id)).await.1 > 0, "lease {id}");
    }
    eventually("the late result", async || {
        etcd.list("lock:%results/").await.len() == 2
    })
    .await;
}

#[tokio::test]
async fn a_shutdown_waits_for_the_sweep() {
    let etcd = Options::single("").start().await;
    let url_at = |address: &str| format!("etcd://{address}");
    shutdown::waits_for_the_sweep(&etcd.addresses[0], url_at, "%leases/revocable0").await;
}
