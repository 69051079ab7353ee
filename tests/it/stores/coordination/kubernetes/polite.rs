//! Checks how much load distlock puts on the API server. The server's metrics count requests per
//! `FlowSchema`, so each namespace gets its own `FlowSchema`.

use futures_util::future::join_all;
use harness::proxy::Way;

use super::*;

const FLOW_CONTROL: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";

async fn add_flow_schema(cluster: &Kubernetes, namespace: &str, priority_level: &str) {
    let leases = json!({ "verbs": ["*"], "apiGroups": ["*"], "resources": ["leases"], "namespaces": [namespace] });
    let rule = json!({ "subjects": [{ "kind": "User", "user": { "name": "app" } }], "resourceRules": [leases] });
    let spec = json!({ "priorityLevelConfiguration": { "name": priority_level }, "matchingPrecedence": 50, "rules": [rule] });
    cluster
        .create(
            &format!("{FLOW_CONTROL}/flowschemas"),
            json!({ "metadata": { "name": namespace }, "spec": spec }),
        )
        .await;
}

async fn requests(cluster: &Kubernetes, namespace: &str, outcome: &str) -> u64 {
    let metric = format!("apiserver_flowcontrol_{outcome}_requests_total");
    cluster
        .count(&[&metric, &format!("flow_schema=\"{namespace}\"")])
        .await
}

/// Creates a namespace and a lock manager for it. Returns once the manager's requests show up in
/// the server's metrics.
async fn counted_manager(cluster: &Kubernetes, namespace: &str) -> LockManager {
    cluster.create_namespace(namespace).await;
    add_flow_schema(cluster, namespace, "global-default").await;

    let locks = connect(cluster.url(namespace)).await;
    eventually("the FlowSchema to apply", async || {
        locks.ping().await.unwrap();
        requests(cluster, namespace, "dispatched").await > 0
    })
    .await;
    locks
}

pub(super) async fn a_call_takes_few_requests(cluster: &Kubernetes) {
    const CALLS: u64 = 8;
    let locks = counted_manager(cluster, "calls").await;
    let sent = async || requests(cluster, "calls", "dispatched").await;
    // Get one fencing token before we start counting. The first token takes extra requests, because
    // the Lease that stores the counter has to be created.
    token(&locks).await;

    let call = async |kind: &str, number: u64| {
        // The ttl is longer than the test, so there are no renewals.
        let lock = |name: &str| locks.lock(format!("{name}-{number}")).ttl(FOREVER);
        let work = async { Ok::<_, LockError>(1) };
        match kind {
            "plain" => lock(kind).run(work).await,
            "fenced" => lock(kind).fencing_token(true).run(work).await,
            "saved" | "replayed" => {
                lock("result")
                    .idempotent(FOREVER)
                    .name("work")
                    .run(work)
                    .await
            }
            _ => {
                lock(kind)
                    .idempotent(FOREVER)
                    .name("work")
                    .at_most_once()
                    .run(work)
                    .await
            }
        }
    };

    let mut excess = Vec::new();
    for (kind, limit) in [
        ("plain", 2),
        ("fenced", 4),
        // The third request checks that the key isn't in doubt.
        ("saved", 3),
        ("replayed", 2),
        ("marked", 5),
    ] {
        let before = sent().await;
        for number in 0..CALLS {
            Box::pin(call(kind, number)).await.unwrap();
        }

        // The background cleanup adds a few requests, which the integer division discards.
        let per_call = (sent().await - before) / CALLS;
        if !(1..=limit).contains(&per_call) {
            excess.push((kind, per_call));
        }
    }
    assert_eq!(excess, [], "requests for each call");
}

/// The ways in which a call can end before the server has replied to its lock request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Impatience {
    /// The call times out, because a third of its ttl is shorter than the round trip.
    TimesOut,
    IsDropped,
    IsDroppedAtAHeldKey,
    /// The connection breaks after the server has created the Lease.
    LosesItsReply,
}

pub(super) async fn an_unanswered_call_takes_few_requests(cluster: &Kubernetes) {
    let cases = [
        ("slow", Impatience::TimesOut),
        ("dropped", Impatience::IsDropped),
        ("dropped-held", Impatience::IsDroppedAtAHeldKey),
        ("lost", Impatience::LosesItsReply),
    ];
    let measure = async |(namespace, case)| {
        let per_call = requests_of_unanswered_calls(cluster, namespace, case).await;
        (case, per_call)
    };

    let measured = join_all(cases.map(measure)).await;
    println!("requests for each call: {measured:?}");
    let is_polite = |(_, per_call): &(_, u64)| (1..=4).contains(per_call);
    assert!(measured.iter().all(is_polite), "{measured:?}");
}

/// Returns the average number of requests per call when every reply is delayed by 2 s.
async fn requests_of_unanswered_calls(
    cluster: &Kubernetes,
    namespace: &str,
    case: Impatience,
) -> u64 {
    const CALLS: u64 = 8;
    const TTL: Duration = Duration::from_secs(5);
    let direct = counted_manager(cluster, namespace).await;
    let proxy = Proxy::start_before(cluster.address.clone(), free_port()).await;
    let builder = LockManager::builder().url(cluster.url_at(namespace, &proxy.address()));
    let builder = builder.command_timeout(LONG).connect_timeout(LONG);
    let locks = builder.build().await.unwrap();
    let leases = async || cluster.leases(namespace).await.len();

    let keys: Vec<_> = (0..CALLS).map(|key| format!("job-{key}")).collect();
    let mut holders = Vec::new();
    if case == Impatience::IsDroppedAtAHeldKey {
        for key in &keys {
            holders.push(hold(direct.lock(key).ttl(FOREVER)).await);
        }
    }

    let before = requests(cluster, namespace, "dispatched").await;
    proxy.delay(Way::Replies, Duration::from_secs(2));
    let mut calls = Box::pin(join_all(
        keys.iter().map(|key| locks.lock(key).ttl(TTL).acquire()),
    ));
    match case {
        Impatience::TimesOut => assert!(calls.await.iter().all(Result::is_err)),
        Impatience::IsDropped | Impatience::IsDroppedAtAHeldKey => {
            drop(tokio::time::timeout(Duration::from_millis(500), calls).await);
        }
        Impatience::LosesItsReply => {
            proxy.hold(Way::Replies);
            let created = eventually("the Leases", async || leases().await == keys.len());
            tokio::join!(calls.as_mut(), created);
            proxy.reset();
            proxy.pass();
        }
    }

    // Wait long enough that the count includes any retried releases, as well as the cleanup that
    // runs once the ttl has passed.
    tokio::time::sleep(3 * TTL).await;
    let sent = requests(cluster, namespace, "dispatched").await - before;
    eventually("the releases", async || leases().await == holders.len()).await;

    // The circuit breaker adds a few pings, which the integer division discards.
    sent / CALLS
}

/// Checks that a caller sends only a few requests while it waits for a lock. The ttl is longer than
/// the test, so the caller can only learn of the release by watching or polling.
pub(super) async fn a_standby_sends_few_requests(cluster: &Kubernetes) {
    let standby = async |namespace: &str, verbs: &[&str], seconds_per_request: u64| {
        cluster.create_namespace(namespace).await;
        set_role(cluster, namespace, &[(verbs, &[])]).await;
        add_flow_schema(cluster, namespace, "global-default").await;
        let (leader, standby) = (
            connect(cluster.url(namespace)).await,
            connect(cluster.url(namespace)).await,
        );
        eventually("the FlowSchema to apply", async || {
            standby.ping().await.unwrap();
            requests(cluster, namespace, "dispatched").await > 0
        })
        .await;
        let guard = hold(leader.lock("job").ttl(FOREVER)).await;
        let (begin, before) = (
            Instant::now(),
            requests(cluster, namespace, "dispatched").await,
        );
        let waiter = tokio::spawn(hold(standby.lock("job").ttl(FOREVER).wait(FOREVER)));
        // Leave the standby waiting for a while, and then count the requests that it sent.
        tokio::time::sleep(12 * TIMEOUT).await;
        let sent = requests(cluster, namespace, "dispatched").await - before;
        // The allowance of 7 covers the first attempt, the watch request, and the reads that are
        // sent when the watch starts.
        assert!(
            sent <= 7 + begin.elapsed().as_secs() / seconds_per_request,
            "{namespace}: {sent} requests"
        );
        release(guard).await;
        release(soon("the hand-over", waiter).await.unwrap()).await;
    };
    tokio::join!(
        standby(
            "watching",
            &["get", "watch", "create", "patch", "delete"],
            20
        ),
        standby("polling", &["get", "create", "patch", "delete"], 2),
    );
}

/// Checks that listing the locks takes a single request. One request per Lease would overload the
/// server, because every saved result has a Lease.
pub(super) async fn a_list_takes_one_request(cluster: &Kubernetes) {
    const LEASES: u64 = 8;
    let locks = counted_manager(cluster, "listed").await;
    let sent = async || requests(cluster, "listed", "dispatched").await;
    let mut guards = Vec::new();
    for number in 0..LEASES {
        let key = format!("paid-{number}");
        pay(&locks, &key, "receipt".to_owned()).await.unwrap();
        if number % 2 == 0 {
            guards.push(hold(locks.lock(key).ttl(FOREVER)).await);
        }
    }

    let before = sent().await;
    let listed = locks.list("").into_vec().await.unwrap();
    let sent = sent().await - before;
    // Allow one extra request, because the lock manager's initial cleanup may still be running.
    assert!(sent <= 2, "{sent} requests");
    assert_eq!(listed.len(), guards.len());
    assert!(listed.iter().all(|lock| lock.result.is_some()));
}

/// Checks that the client respects `Retry-After`. To trigger throttling, the test creates a
/// priority level with zero concurrency shares. The server then handles one request at a time, and
/// rejects the others with a `Retry-After` of at least one second.
pub(super) async fn retry_after_is_kept(cluster: &Kubernetes) {
    const CALLS: u64 = 16;
    cluster.create_namespace("throttled").await;
    let locks = connect(cluster.url("throttled")).await;
    let limited = json!({ "nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": { "type": "Reject" } });
    let level = json!({ "metadata": { "name": "none" }, "spec": { "type": "Limited", "limited": limited } });
    cluster
        .create(
            &format!("{FLOW_CONTROL}/prioritylevelconfigurations"),
            level,
        )
        .await;
    add_flow_schema(cluster, "throttled", "none").await;
    let call = async |key: u64| {
        let request = locks
            .lock(format!("job-{key}"))
            .run(async { Ok::<_, LockError>(()) });
        request
            .await
            .inspect_err(|error| assert!(error.is_transient(), "{error}"))
            .is_ok()
    };
    let rejected = async || {
        join_all((0..CALLS).map(call)).await;
        requests(cluster, "throttled", "rejected").await
    };
    let begin = Instant::now();
    eventually("a 429", async || rejected().await > 0).await;
    for _ in 0..10 {
        // Each call may be rejected twice per `Retry-After` period: once for its acquisition, and
        // once for its release.
        let sent = rejected().await;
        assert!(
            sent <= 2 * CALLS * (1 + begin.elapsed().as_secs()),
            "{sent} requests were rejected"
        );
    }
    cluster
        .request(
            "DELETE",
            &format!("{FLOW_CONTROL}/flowschemas/throttled"),
            None,
        )
        .await
        .unwrap();
    eventually("the pause to end", async || call(CALLS).await).await;
}
