//! Tests how at-most-once calls behave under faults that are specific to Redis. Such a call writes
//! an in-progress marker, called a mark here, before it starts its function.

use distlock::__private::lock_token;
use distlock::store::Lock;
use distlock::{AtMostOnceRequest, LockError};

use super::*;
use crate::calls::clear_doubt;

fn once(request: LockRequest) -> AtMostOnceRequest<'static, u32, LockError> {
    request
        .wait(LONG)
        .idempotent(10 * LONG)
        .name("work")
        .at_most_once()
}

/// Starts an at-most-once call, and returns once its function is running.
async fn charge(request: LockRequest) -> (Body, JoinHandle<Result<u32, LockError>>) {
    let body = Body::default();
    let call = tokio::spawn(once(request.ttl(SHORT_TTL)).run(body.clone().future(Ok(7))));
    body.until_running().await;
    (body, call)
}

async fn leave_in_doubt(request: LockRequest) {
    let failed = once(request)
        .run(async { Err(LockError::NotInstalled) })
        .await;
    assert!(matches!(failed, Err(LockError::NotInstalled)), "{failed:?}");
}

/// Rewrites the in-progress marker for `k`, as a long-running at-most-once call would.
async fn rewrite_mark(locks: &LockManager) {
    let (store, lock) = (locks.store(), Lock::new("k%distlock.mark", "", LONG));
    let text = store.result(lock).await.unwrap().unwrap();
    let found = store.replace_result(lock, Some(&text), &text, LONG).await;
    assert_eq!(found.unwrap(), Some(text));
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_running_call_finishes_even_if_the_server_runs_out_of_memory() {
    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    leave_in_doubt(locks.lock("doubt")).await;
    let (body, call) = charge(locks.lock("k")).await;
    server.config("maxmemory", "1").await;
    sleep(SHORT_TTL).await; // The call must run for longer than its first lease.
    rewrite_mark(&locks).await;
    body.finish();
    assert_eq!(call.await.unwrap().unwrap(), 7);
    clear_doubt(&locks, "doubt").await;
    locks.shutdown(LONG).await;
    let mut keys = server.keys().await;
    keys.sort();
    assert_eq!(
        keys,
        ["lock:{doubt%25distlock.mark}:result", "lock:{k}:result"]
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_missing_replica_does_not_stop_a_running_call() {
    let servers = followed(1, Server::options()).await;
    let locks = builder(servers[0].url())
        .replica_acks(1)
        .build()
        .await
        .unwrap();
    let body = Body::default();
    let failing = body.clone().future(Err(LockError::NotInstalled));
    let call = tokio::spawn(once(locks.lock("k").ttl(SHORT_TTL)).run(failing));
    body.until_running().await;
    servers[1].kill();
    sleep(SHORT_TTL).await; // The call must run for longer than its first lease.
    body.finish();
    assert!(matches!(call.await.unwrap(), Err(LockError::NotInstalled)));
    let reader = connect(&servers[0].url()).await;
    let has_ended = async || {
        reader
            .doubt("k")
            .await
            .unwrap()
            .is_some_and(|doubt| doubt.ended.is_some())
    };
    eventually("the end in the mark", has_ended).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_key_is_not_left_in_doubt_if_no_replica_confirms_its_lock() {
    let servers = followed(1, Server::options()).await;
    let builder = builder(servers[0].url()).replica_acks(1);
    let locks = builder.build().await.unwrap();
    servers[1].kill();
    let request = locks
        .lock("k")
        .ttl(SHORT_TTL)
        .idempotent(LONG)
        .name("work")
        .at_most_once();
    let refused = request.run(async { Ok(7) }).await;
    assert!(
        matches!(refused, Err(LockError::Store { .. })),
        "{refused:?}"
    );
    let reader = connect(&servers[0].url()).await;
    let retry = once(reader.lock("k")).run(async { Ok(8) }).await;
    assert_eq!(retry.unwrap(), 8);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_running_call_survives_losing_the_node_with_its_in_progress_marker() {
    let options = Server::options().directive("cluster-require-full-coverage", "no");
    let cluster = Cluster::start_with(3, 0, options).await;
    let locks = connect(&cluster.url()).await;
    for key in cluster.keys_at(0, 20).await {
        let home = cluster.home(&format!("{key}%25distlock.mark")).await;
        if home == 0 {
            continue;
        }
        let (body, call) = charge(locks.lock(&key)).await;
        cluster.nodes[home].kill();
        sleep(SHORT_TTL).await; // The call must run for longer than its first lease.
        body.finish();
        assert_eq!(call.await.unwrap().unwrap(), 7);
        return;
    }
    panic!("all marks are on the node of their locks");
}

/// Plain commands aren't safe for these keys. A proxy may route a plain command to a replica, or to
/// a different shard than the one that it picks for a script with the same key.
#[tokio::test]
async fn in_progress_markers_and_results_are_only_accessed_through_scripts() {
    let server = Server::start().await;
    let locks = connect(&format!("{}?protocol=resp2", server.url())).await;
    leave_in_doubt(locks.lock("k")).await;
    let monitor = server.monitor().await;
    let refused = once(locks.lock("k")).run(async { Ok(1) }).await;
    assert!(
        matches!(refused, Err(LockError::InDoubt { .. })),
        "{refused:?}"
    );
    clear_doubt(&locks, "k").await;
    once(locks.lock("k")).run(async { Ok(1) }).await.unwrap();
    assert!(locks.forget("k").await.unwrap());
    let lines = monitor.lines_with(&[":result"]).await;
    assert_ne!(lines, [""; 0]);
    for line in lines {
        assert!(line.contains(" lua] ") || line.contains("\"EVAL"), "{line}");
        // A proxy routes a script by its first key, so one script must not access both the result
        // and the in-progress marker.
        assert!(
            !(line.contains("lock:{k}") && line.contains("distlock.mark}")),
            "{line}"
        );
    }
}

/// The test uses a single-node cluster to stand in for a sharding proxy, because both reject
/// commands that span several slots.
#[tokio::test]
async fn at_most_once_calls_work_behind_a_sharded_endpoint() {
    let cluster = Cluster::start(1, 0).await;
    let locks = connect(&cluster.nodes[0].url()).await;
    leave_in_doubt(locks.lock("k")).await;
    let recovered = once(locks.lock("k")).recover(LONG, || async { Ok(Some(5)) });
    assert_eq!(recovered.run(async { Ok(1) }).await.unwrap(), 5);
    assert_mark_is_harmless(&locks, "k").await;
}

/// Like [`assert_mark_expires_first`], but also asserts that no key is listed as in doubt.
async fn assert_mark_is_harmless(locks: &LockManager, key: &str) {
    assert_mark_expires_first(locks, key).await;
    assert_eq!(locks.doubts("").await.unwrap(), []);
}

/// Asserts that the in-progress marker of a successful call still exists, and expires before the
/// call's result.
pub(super) async fn assert_mark_expires_first(locks: &LockManager, key: &str) {
    let expiry = async |key: String| {
        let status = locks.store().status(Lock::new(&key, "", LONG)).await;
        status.unwrap().result.unwrap().expires
    };
    let result = expiry(key.to_owned()).await.unwrap();
    let mark = expiry(format!("{key}%distlock.mark")).await.unwrap();
    assert!(
        result - 5 * LONG < mark && mark < result,
        "{mark:?}, {result:?}"
    );
}

/// In a cluster, the in-progress marker is kept even after the call succeeds, whichever node it is
/// on. If a failover then loses the result, the marker is the only thing that stops the work from
/// being repeated.
#[tokio::test]
async fn a_key_is_in_doubt_if_a_failover_loses_its_result() {
    let cluster = Cluster::start(3, 0).await;
    let locks = connect(&cluster.url()).await;
    let mut together = 0;
    for key in cluster.keys_at(0, 12).await {
        let request = once(locks.lock(&key)).keep_doubt(1_000 * LONG);
        request.run(async { Ok(1) }).await.unwrap();
        if cluster.home(&format!("{key}%25distlock.mark")).await == 0 {
            together += 1;
        }

        assert_mark_is_harmless(&locks, &key).await;
        assert!(
            locks
                .store()
                .forget(Lock::new(&key, "", LONG))
                .await
                .unwrap()
        );
        let retry = once(locks.lock(&key)).run(async { Ok(2) }).await;
        assert!(matches!(retry, Err(LockError::InDoubt { .. })), "{retry:?}");
        assert!(locks.resolve(&key, &1).await.unwrap());
        assert_mark_is_harmless(&locks, &key).await;
    }
    assert!(
        (1..12).contains(&together),
        "{together} of 12 marks are on the node of their lock, so one case is untested"
    );
}

/// The default `Store::replace_result` locks an in-progress marker's key while it updates the marker.
/// The test simulates a store wrapper that has read the marker and is about to write it.
#[tokio::test]
#[ignore = "races a clock"]
async fn an_at_most_once_call_fails_if_a_wrapper_has_locked_its_in_progress_marker() {
    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    let keys: Vec<_> = (0..20).map(|order| format!("order:{order}")).collect();
    let marks: Vec<_> = keys
        .iter()
        .map(|key| format!("{key}%distlock.mark"))
        .collect();
    let token = uuid::Uuid::new_v4().to_string();
    let held: Vec<_> = marks
        .iter()
        .map(|mark| Lock::new(mark, &token, LONG))
        .collect();
    let acquired = locks.store().acquire(&held).await.unwrap();
    assert!(
        matches!(acquired, distlock::store::Acquired::Granted(_)),
        "{acquired:?}"
    );
    assert_eq!(
        locks.list("").into_vec().await.unwrap(),
        [],
        "a mark is no lock"
    );
    let call = |key| {
        let request = locks
            .lock(key)
            .ttl(SHORT_TTL)
            .idempotent(LONG)
            .name("work")
            .at_most_once();
        request.run(async { Ok::<_, LockError>(1) })
    };
    // Cover both a single call and a batch.
    let mut outcomes = vec![call(&keys[0]).await];
    outcomes.extend(join_all(keys[1..].iter().map(call)).await);
    for outcome in outcomes {
        assert!(outcome.unwrap_err().to_string().contains("mark the start"));
    }
}

#[tokio::test]
async fn batched_calls_create_and_delete_in_progress_markers() {
    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    leave_in_doubt(locks.lock("order:3")).await;
    let call = |order: u32| {
        let (store, key) = (locks.store(), format!("order:{order}%distlock.mark"));
        once(locks.lock(format!("order:{order}"))).run(async move {
            let mark = store
                .result(Lock::new(&key, "", LONG))
                .await
                .unwrap()
                .unwrap();
            assert!(
                mark.contains(lock_token(&distlock::Lease::current().unwrap())),
                "{mark}"
            );
            Ok(order)
        })
    };
    for _ in 0..2 {
        for (order, paid) in (0..).zip(join_all((0..100).map(call)).await) {
            assert_eq!(paid.ok(), (order != 3).then_some(order));
        }
    }
    let marks: Vec<_> = server
        .keys()
        .await
        .into_iter()
        .filter(|key| key.contains("mark"))
        .collect();
    assert_eq!(marks, ["lock:{order:3%25distlock.mark}:result"]);
}

/// If another program writes to a result's key, every call fails until that value is deleted, so
/// `forget` must be able to delete a value of any type.
#[tokio::test]
async fn forget_deletes_any_value_even_if_the_server_is_out_of_memory() {
    const KEY: &str = "lock:{k}:result";
    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    let values: [(&str, &[u8]); 4] = [
        ("SET", b"a text"),
        ("SET", b""),
        ("SET", b"no UTF-8: \xff"),
        ("RPUSH", b"a list"),
    ];
    for (command, value) in values {
        server.config("maxmemory", "0").await;
        let written = server.query(cmd(command).arg(KEY).arg(value)).await;
        let _: redis::Value = written.unwrap();
        server.config("maxmemory", "1").await;

        assert!(locks.forget("k").await.unwrap(), "{value:?}");
        assert!(server.keys().await.is_empty(), "{value:?}");
    }
}

/// The call is cancelled before the reply arrives. For the in-progress marker to be cleaned up, the
/// store has to assume that the marker was written as soon as the request is sent.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_cancelled_acquisition_leaves_no_in_progress_marker() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let locks = connect(&link.url()).await;
    once(locks.lock("warm-up"))
        .run(async { Ok(0) })
        .await
        .unwrap();

    link.arm("{k}", 0, Trip::LateReply(FOREVER));
    let call = tokio::spawn(once(locks.lock("k")).run(async { Ok(1) }));
    let mark = "lock:{k%25distlock.mark}:result";
    eventually("the mark", async || server.exists(mark).await).await;
    call.abort();

    let other = connect(&server.url()).await;
    assert_eq!(once(other.lock("k")).run(async { Ok(2) }).await.unwrap(), 2);
}
