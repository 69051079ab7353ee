mod clocks;
mod limited;
mod polite;
mod draining;

use futures_util::future::join_all;
use harness::daemon::words;
use harness::kubernetes::{ADMIN_TOKEN, Kubernetes, leases_path, program};
use serde_json::{Value, json};

use super::*;

/// An API server takes several seconds to start, so all of these checks share one server.
#[tokio::test]
#[ignore = "races a clock"]
async fn locking_logins_and_cleanup_work_against_a_real_api_server() {
    let cluster = Kubernetes::start().await;
    cluster.create_namespace("shop").await;
    let locks = connect(cluster.url("shop")).await;
    write_kubeconfig(&cluster);
    tokio::join!(
        the_scheduler_is_excluded(&cluster, &locks),
        Box::pin(kubectl_proxy_brings_a_kubeconfig(&cluster, &locks)),
        a_new_process_takes_over_by_the_servers_clock(&cluster),
        Box::pin(a_refused_deletion_stops_no_sweep(&cluster)),
        a_silent_holder_is_evicted_after_its_ttl(&cluster.address, |address| cluster
            .url_at("shop", address)),
        tokens_are_above_the_time(&locks),
        a_renewal_in_flight_keeps_its_node(&locks),
        logins_rotate_and_refusals_name_their_fix(&cluster),
        a_deleted_lease_stays_deleted(&cluster, &locks),
        odd_leases_do_not_block_their_key(&cluster, &locks),
        a_role_may_name_its_leases(&cluster),
        Box::pin(async { crate::manager::config::prefixes_are_apart(&cluster.url("shop")).await }),
        Box::pin(limited::a_full_namespace_is_read_and_cleaned(&cluster)),
        limited::a_reader_lists_locks_and_gets_none(&cluster),
        Box::pin(check_the_load(&cluster)),
    );

    // Connect without TLS, so that the proxy can read the requests and pick out the ones to delay.
    let url_at = |address: &str| format!("kubernetes://shop?server=http://{address}");
    let forgetting = forget::spares_a_newer_result(&cluster.admin_address, url_at, "DELETE /");
    Box::pin(forgetting).await;
}

#[tokio::test]
async fn a_sweep_spares_what_is_still_in_use_and_delays_a_shutdown() {
    let cluster = Kubernetes::start().await;
    cluster.create_namespace("shop").await;
    a_sweep_spares_a_lease_with_a_finalizer(&cluster).await;

    // Connect without TLS, so that the proxy can read the requests and pick out the one to delay.
    let url_at = |address: &str| format!("kubernetes://shop?server=http://{address}");
    shutdown::waits_for_the_sweep(&cluster.admin_address, url_at, "labelSelector").await;
}

/// Runs the checks that count requests. They need the flow control API of Kubernetes 1.29.
async fn check_the_load(cluster: &Kubernetes) {
    let version = cluster.request("GET", "/version", None).await.unwrap();
    let minor = version["gitVersion"].as_str().unwrap().split('.').nth(1);
    if minor.unwrap().parse::<u32>().unwrap() < 29 {
        return;
    }

    tokio::join!(
        polite::a_standby_sends_few_requests(cluster),
        Box::pin(polite::a_list_takes_one_request(cluster)),
        Box::pin(polite::a_call_takes_few_requests(cluster)),
        Box::pin(polite::an_unanswered_call_takes_few_requests(cluster)),
        polite::retry_after_is_kept(cluster),
    );
}

async fn lease(cluster: &Kubernetes, namespace: &str, name: &str) -> Option<Value> {
    cluster
        .leases(namespace)
        .await
        .into_iter()
        .find(|lease| lease["metadata"]["name"] == name)
}

/// Replaces the rules of the `distlock` Role. Each rule is a list of verbs and a list of Lease
/// names. A rule without names applies to all Leases.
async fn set_role(cluster: &Kubernetes, namespace: &str, rules: &[(&[&str], &[&str])]) {
    let path = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/roles/distlock");
    let grant = |(verbs, names): &(&[&str], &[&str])| json!({ "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": verbs, "resourceNames": names });
    let role = json!({ "metadata": { "name": "distlock" }, "rules": rules.iter().map(grant).collect::<Vec<_>>() });
    cluster.request("PUT", &path, Some(role)).await.unwrap();
}

fn write_kubeconfig(cluster: &Kubernetes) {
    let server = json!({ "server": format!("https://{}", cluster.address), "certificate-authority": cluster.files.path("ca.pem") });
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "it",
        "clusters": [{ "name": "it", "cluster": server }],
        "users": [{ "name": "it", "user": { "token": ADMIN_TOKEN } }],
        "contexts": [{ "name": "it", "context": { "cluster": "it", "user": "it" } }],
    });
    std::fs::write(cluster.files.path("kubeconfig"), config.to_string()).unwrap();
}

/// Checks that locks work through `kubectl proxy`, which speaks HTTP/1.1 without TLS and handles
/// authentication itself.
async fn kubectl_proxy_brings_a_kubeconfig(cluster: &Kubernetes, locks: &LockManager) {
    let port = free_port();
    let mut command = tied::tied(program("kubectl"));
    command.args([
        "--kubeconfig",
        &cluster.files.path("kubeconfig"),
        "--cache-dir",
        &cluster.files.path("cache"),
    ]);
    command.args(words(&format!(
        "proxy --address=127.0.0.1 --port={port} --api-prefix=/clusters/it/"
    )));
    let mut proxy = Peer::start(command).await;
    proxy.until_it_prints("Starting to serve").await;
    let laptop = connect(format!(
        "kubernetes://shop?server=http://127.0.0.1:{port}/clusters/it"
    ))
    .await;
    let guard = hold(locks.lock("proxied")).await;
    assert_eq!(
        holder(&laptop, "proxied").await,
        holder(locks, "proxied").await
    );
    let (next, ()) = tokio::join!(
        hold(laptop.lock("proxied").ttl(SHORT_TTL).wait(LONG)),
        release(guard)
    );
    // Wait for longer than the ttl, so that the release below only succeeds if the lock was
    // renewed.
    tokio::time::sleep(2 * SHORT_TTL).await;
    release(next).await;
}

/// Checks that distlock and `kube-scheduler`, which elects its leader with client-go, exclude each
/// other.
async fn the_scheduler_is_excluded(cluster: &Kubernetes, locks: &LockManager) {
    let mut command = tied::tied(program("kube-scheduler"));
    command.args(["--kubeconfig", &cluster.files.path("kubeconfig")]).args(words(
        "--secure-port=0 --leader-elect-resource-namespace=shop --leader-elect-resource-name=job --leader-elect-lease-duration=10s \
         --leader-elect-renew-deadline=9s --leader-elect-retry-period=500ms",
    ));
    let guard = hold(locks.lock("job").ttl(SHORT_TTL)).await;
    let mut scheduler = Peer::start(command).await;
    scheduler.until_it_prints("ttempting to acquire").await;
    // Wait for longer than our ttl. If our lock weren't renewed, the scheduler would take it over.
    tokio::time::sleep(2 * SHORT_TTL).await;
    assert!(!scheduler.has_printed("uccessfully acquired"));
    release(guard).await;
    scheduler.until_it_prints("uccessfully acquired").await;

    // Our caller must respect the scheduler's lease duration and renewals, even though our own ttl
    // is shorter.
    let error = locks
        .lock("job")
        .ttl(SHORT_TTL / 2)
        .wait(2 * SHORT_TTL)
        .acquire()
        .await
        .unwrap_err();
    let identity = lease(cluster, "shop", "job").await.unwrap()["spec"]["holderIdentity"].take();
    assert!(
        matches!(&error, LockError::Busy { holder, .. } if identity == **holder),
        "{error}"
    );
    drop(scheduler);
    release(hold(locks.lock("job").wait(LONG)).await).await;
    assert_eq!(
        lease(cluster, "shop", "job").await.unwrap()["spec"]["holderIdentity"],
        "",
        "its Lease is freed, and not deleted"
    );
}

/// Checks that a new process, such as a cron job, can take over an expired Lease on its first
/// attempt, without having seen the Lease before. `renewTime` comes from the holder's clock, so an
/// old `renewTime` alone must never cause a Lease to be treated as expired.
async fn a_new_process_takes_over_by_the_servers_clock(cluster: &Kubernetes) {
    cluster.create_namespace("jobs").await;
    let crashed = async |name: &str, seconds: u32, labels: Value| {
        let spec = json!({ "holderIdentity": "crashed", "leaseDurationSeconds": seconds, "renewTime": "2001-01-01T00:00:00.000000Z" });
        cluster
            .create(
                &leases_path("jobs"),
                json!({ "metadata": { "name": name, "labels": labels }, "spec": spec }),
            )
            .await;
    };
    let ours = json!({ "app.kubernetes.io/managed-by": "distlock" });
    for (name, seconds, labels) in [
        ("left", 1, &ours),
        ("held", 600, &ours),
        ("foreign", 1, &json!({})),
        ("nightly", 1, &json!({})),
    ] {
        crashed(name, seconds, labels.clone()).await;
    }
    for (name, year) in [("old-outcome", 2001), ("outcome", 2999)] {
        let annotations = json!({ "distlock/result": "{}", "distlock/expires": format!("{year}-01-01T00:00:00Z") });
        let metadata = json!({ "name": name, "labels": ours, "annotations": annotations });
        cluster
            .create(
                &leases_path("jobs"),
                json!({ "metadata": metadata, "spec": {} }),
            )
            .await;
    }
    let gets = async |key| {
        connect(cluster.url("jobs"))
            .await
            .lock(key)
            .acquire()
            .await
            .is_ok()
    };
    eventually("a takeover", async || gets("nightly").await).await;
    assert!(!gets("held").await);
    // Start a new lock manager on each try. A manager deletes expired Leases when it starts, but
    // skips any that expire in the current second.
    let is_swept = async || {
        let _sweeps = connect(cluster.url("jobs")).await;
        tokio::time::sleep(Duration::from_millis(500)).await; // The sweep runs in the background.
        lease(cluster, "jobs", "left").await.is_none()
            && lease(cluster, "jobs", "old-outcome").await.is_none()
    };
    eventually("the sweep", is_swept).await;
    for name in ["held", "foreign", "outcome"] {
        assert!(
            lease(cluster, "jobs", name).await.is_some(),
            "`{name}` was swept"
        );
    }
}

async fn a_refused_deletion_stops_no_sweep(cluster: &Kubernetes) {
    cluster.create_namespace("litter").await;
    let names = ["a-refused", "b", "c"];
    let rules: [(&[&str], &[&str]); 2] = [
        (&["get", "list", "create", "patch"], &[]),
        (&["delete"], &names[1..]),
    ];
    set_role(cluster, "litter", &rules).await;
    let asked = json!({ "namespace": "litter", "verb": "delete", "group": "coordination.k8s.io", "resource": "leases" });
    let review = json!({ "spec": { "user": "app", "resourceAttributes": asked } });
    eventually("the new Role", async || {
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        cluster.create(path, review.clone()).await["status"]["allowed"] == false
    })
    .await;
    for name in names {
        let labels = json!({ "app.kubernetes.io/managed-by": "distlock" });
        let annotations = json!({ "distlock/expires": "2001-01-01T00:00:00Z" });
        let metadata = json!({ "name": name, "labels": labels, "annotations": annotations });
        let lease = json!({ "metadata": metadata, "spec": {} });
        cluster.create(&leases_path("litter"), lease).await;
    }
    let _sweeps = connect(cluster.url("litter")).await;
    eventually("the sweep", async || {
        cluster.leases("litter").await.len() == 1
    })
    .await;
}

/// A deleted Lease remains usable until its finalizer is removed, and then vanishes along with its
/// holder and its result.
async fn a_sweep_spares_a_lease_with_a_finalizer(cluster: &Kubernetes) {
    let create_expired = async |name: &str, finalizers: &[&str]| {
        let metadata = json!({
            "name": name,
            "finalizers": finalizers,
            "labels": { "app.kubernetes.io/managed-by": "distlock" },
            "annotations": { "distlock/expires": "2001-01-01T00:00:00Z" },
        });
        let lease = json!({ "metadata": metadata, "spec": {} });
        cluster.create(&leases_path("shop"), lease).await;
    };
    create_expired("finalized", &["example.com/backup"]).await;

    // A sweep sends its deletions concurrently, so wait for several sweeps.
    let mut managers = Vec::new();
    for _ in 0..3 {
        create_expired("plain", &[]).await;
        managers.push(connect(cluster.url("shop")).await);
        eventually("the sweep", async || {
            lease(cluster, "shop", "plain").await.is_none()
        })
        .await;
    }

    let found = lease(cluster, "shop", "finalized").await.unwrap();
    assert!(found["metadata"]["deletionTimestamp"].is_null(), "{found}");
}

async fn logins_rotate_and_refusals_name_their_fix(cluster: &Kubernetes) {
    let (accounts, file) = (
        "/api/v1/namespaces/shop/serviceaccounts",
        cluster.files.path("account-token"),
    );
    let new_token = async || {
        cluster
            .request("DELETE", &format!("{accounts}/app"), None)
            .await;
        cluster
            .create(accounts, json!({ "metadata": { "name": "app" } }))
            .await;
        let issued = cluster
            .create(&format!("{accounts}/app/token"), json!({ "spec": {} }))
            .await;
        std::fs::write(&file, issued["status"]["token"].as_str().unwrap()).unwrap();
    };
    let url = |namespace: &str, login: String| {
        format!(
            "kubernetes://{namespace}?server={}&cacert={}&{login}",
            cluster.address,
            cluster.files.path("ca.pem")
        )
    };
    new_token().await;
    let locks = connect(url("shop", format!("token_file={file}"))).await;
    std::fs::write(&file, SECRET).unwrap();
    is_refused(builder(url("shop", format!("token_file={file}"))), "401").await;
    cluster
        .request("DELETE", &format!("{accounts}/app"), None)
        .await;
    eventually("the old token to fail", async || {
        locks.ping().await.is_err()
    })
    .await;
    // Every concurrent request must report the 401, even though the requests share one connection
    // and each 401 closes it.
    for refused in join_all((0..16).map(|_| locks.status("k"))).await {
        assert!(
            refused
                .as_ref()
                .is_err_and(|error| error.to_string().contains("401")),
            "{refused:?}"
        );
    }
    new_token().await;
    eventually("the new token to work", async || locks.ping().await.is_ok()).await;

    let [certificate, key] = ["client.pem", "client.key"].map(|name| cluster.files.path(name));
    release(
        hold(
            connect(url("shop", format!("cert={certificate}&key={key}")))
                .await
                .lock("by-certificate"),
        )
        .await,
    )
    .await;
    is_refused(
        builder(cluster.url("default")),
        "the user's Role must grant",
    )
    .await;
    cluster.create_namespace("weak").await;
    set_role(
        cluster,
        "weak",
        &[(&["get", "list", "create", "update", "delete"], &[])],
    )
    .await;
    let lacks_patch = async || {
        builder(cluster.url("weak"))
            .build()
            .await
            .is_err_and(|error| error.to_string().contains("cannot patch"))
    };
    eventually("the missing right to show", lacks_patch).await;
    std::fs::write(&file, ADMIN_TOKEN).unwrap();
    is_refused(
        builder(url("missing", format!("token_file={file}"))),
        "\"missing\" not found",
    )
    .await;
}

async fn a_deleted_lease_stays_deleted(cluster: &Kubernetes, locks: &LockManager) {
    let guard = hold(locks.lock("deleted").ttl(SHORT_TTL)).await;
    cluster
        .request("DELETE", &format!("{}/deleted", leases_path("shop")), None)
        .await
        .unwrap();
    soon("the loss", guard.lease().lost()).await;
    assert_eq!(lease(cluster, "shop", "deleted").await, None);
}

async fn odd_leases_do_not_block_their_key(cluster: &Kubernetes, locks: &LockManager) {
    let guard = hold(locks.lock("finalized").ttl(FOREVER)).await;
    let mut finalized = cluster
        .request("GET", &format!("{}/finalized", leases_path("shop")), None)
        .await
        .unwrap();
    finalized["metadata"]["finalizers"] = json!(["example.com/backup"]);
    cluster
        .request(
            "PUT",
            &format!("{}/finalized", leases_path("shop")),
            Some(finalized),
        )
        .await
        .unwrap();
    release(guard).await;
    release(hold(locks.lock("finalized")).await).await;
    let found = lease(cluster, "shop", "finalized").await.unwrap();
    assert!(
        found["metadata"]["deletionTimestamp"].is_null() && found["spec"]["leaseTransitions"] == 1,
        "{found}"
    );

    let endless =
        json!({ "metadata": { "name": "endless" }, "spec": { "holderIdentity": "gone" } });
    cluster.create(&leases_path("shop"), endless).await;
    assert_eq!(holder(locks, "endless").await, "gone");
    release(hold(locks.lock("endless").wait(LONG)).await).await;
}

async fn a_role_may_name_its_leases(cluster: &Kubernetes) {
    cluster.create_namespace("named").await;
    set_role(
        cluster,
        "named",
        &[(&["create"], &[]), (&["get", "patch", "delete"], &["job"])],
    )
    .await;
    let before = connect(cluster.url("named")).await;
    eventually("the Role to apply", async || {
        before.status("other").await.is_err()
    })
    .await;
    let locks = connect(cluster.url("named")).await;
    release(hold(locks.lock("job")).await).await;
    let error = locks
        .lock("job")
        .fencing_token(true)
        .acquire()
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("`distlock-tokens` Lease if you use fencing tokens"),
        "{error}"
    );
    let error = locks.lock("other").acquire().await.unwrap_err();
    assert!(error.to_string().contains("the Lease `other`"), "{error}");
    assert_eq!(lease(cluster, "named", "other").await, None);
}

/// Some clusters use a nanosecond timestamp as their `resourceVersion`. To simulate this, the test
/// edits etcd's data file and sets the revision of the last compaction to such a number. After a
/// restart, etcd continues counting from that revision.
#[tokio::test]
async fn fencing_tokens_increase_with_19_digit_resource_versions() {
    const REVISION: u64 = 1_768_821_682_186_527_019;
    let cluster = Kubernetes::start().await;
    cluster.create_namespace("shop").await;
    let (one, other) = (
        connect(cluster.url("shop")).await,
        connect(cluster.url("shop")).await,
    );
    let mut last = token(&one).await;

    cluster.server.kill();
    cluster
        .etcd
        .post("kv/compaction", &json!({ "revision": 2, "physical": true }))
        .await;
    let (file, mark) = (
        cluster.etcd.folder.path().join("m0/member/snap/db"),
        b"finishedCompactRev",
    );
    let has_mark = |data: &[u8]| data.windows(mark.len()).any(|text| text == mark);
    eventually("the compaction on the disk", async || {
        has_mark(&std::fs::read(&file).unwrap())
    })
    .await;
    cluster.etcd.members[0].kill();
    let mut data = std::fs::read(&file).unwrap();
    for at in 0..data.len() {
        if data[at..].starts_with(mark) {
            data[at + mark.len()..][..8].copy_from_slice(&REVISION.to_be_bytes());
        }
    }
    std::fs::write(&file, data).unwrap();
    cluster.etcd.restart().await;
    cluster.restart().await;

    for locks in [&one, &other, &one, &other] {
        let next = token(locks).await;
        assert!(next > std::mem::replace(&mut last, next));
    }
    let tokens = cluster
        .request(
            "GET",
            &format!("{}/distlock-tokens", leases_path("shop")),
            None,
        )
        .await
        .unwrap();
    assert_eq!(
        tokens["metadata"]["resourceVersion"]
            .as_str()
            .unwrap()
            .len(),
        19
    );
    join_all((0..32).map(|key| hold(one.lock(format!("key-{key}")).fencing_token(true)))).await;
    tokens_are_above_the_time(&one).await;
}
