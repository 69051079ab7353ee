use harness::daemon::words;
use harness::kubernetes::{ADMIN_TOKEN, Kubernetes, leases_path, program};
use serde_json::{Value, json};

use super::*;

/// An API server takes seconds to start, so the cases share one.
#[tokio::test]
async fn on_one_server() {
    let cluster = Kubernetes::start().await;
    cluster.create_namespace("shop").await;
    let locks = connect(cluster.url("shop")).await;
    tokio::join!(
        the_scheduler_is_excluded(&cluster, &locks),
        a_new_process_takes_over_by_the_servers_clock(&cluster),
        a_silent_holder_is_evicted_after_its_ttl(&cluster.address, |address| cluster.url_at("shop", address)),
        tokens_are_above_the_time(&locks),
        a_renewal_in_flight_keeps_its_node(&locks),
        logins_rotate_and_refusals_name_their_fix(&cluster),
        a_deleted_lease_stays_deleted(&cluster, &locks),
    );
}

async fn lease(cluster: &Kubernetes, namespace: &str, name: &str) -> Option<Value> {
    cluster.leases(namespace).await.into_iter().find(|lease| lease["metadata"]["name"] == name)
}

/// `kube-scheduler` elects its leader with client-go.
async fn the_scheduler_is_excluded(cluster: &Kubernetes, locks: &LockManager) {
    let server = json!({ "server": format!("https://{}", cluster.address), "certificate-authority": cluster.files.path("ca.pem") });
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "it",
        "clusters": [{ "name": "it", "cluster": server }],
        "users": [{ "name": "it", "user": { "token": ADMIN_TOKEN } }],
        "contexts": [{ "name": "it", "context": { "cluster": "it", "user": "it" } }],
    });
    std::fs::write(cluster.files.path("kubeconfig"), config.to_string()).unwrap();
    let mut command = tied::tied(program("kube-scheduler"));
    command.args(["--kubeconfig", &cluster.files.path("kubeconfig")]).args(words(
        "--secure-port=0 --leader-elect-resource-namespace=shop --leader-elect-resource-name=job --leader-elect-lease-duration=10s \
         --leader-elect-renew-deadline=9s --leader-elect-retry-period=500ms",
    ));
    let guard = hold(locks.lock("job").ttl(SHORT)).await;
    let mut scheduler = Peer::start(command).await;
    scheduler.until_it_prints("ttempting to acquire").await;
    // Only renewals keep it out for so long.
    tokio::time::sleep(2 * SHORT).await;
    assert!(!scheduler.has_printed("uccessfully acquired"));
    release(guard).await;
    scheduler.until_it_prints("uccessfully acquired").await;

    // Its own duration counts, and its renewals.
    let error = locks.lock("job").ttl(SHORT / 2).wait(2 * SHORT).acquire().await.unwrap_err();
    let identity = lease(cluster, "shop", "job").await.unwrap()["spec"]["holderIdentity"].take();
    assert!(matches!(&error, LockError::Busy { holder, .. } if identity == **holder), "{error}");
    drop(scheduler);
    release(hold(locks.lock("job").wait(LONG)).await).await;
    assert_eq!(
        lease(cluster, "shop", "job").await.unwrap()["spec"]["holderIdentity"],
        "",
        "its Lease is freed, and not deleted"
    );
}

/// A cron job has observed nothing, and makes one attempt. The holder's `renewTime` means nothing.
async fn a_new_process_takes_over_by_the_servers_clock(cluster: &Kubernetes) {
    cluster.create_namespace("jobs").await;
    let crashed = async |name: &str, seconds: u32, labels: Value| {
        let spec = json!({ "holderIdentity": "crashed", "leaseDurationSeconds": seconds, "renewTime": "2001-01-01T00:00:00.000000Z" });
        cluster
            .create(&leases_path("jobs"), json!({ "metadata": { "name": name, "labels": labels }, "spec": spec }))
            .await;
    };
    let ours = json!({ "app.kubernetes.io/managed-by": "distlock" });
    for (name, seconds, labels) in
        [("left", 1, &ours), ("held", 600, &ours), ("foreign", 1, &json!({})), ("nightly", 1, &json!({}))]
    {
        crashed(name, seconds, labels.clone()).await;
    }
    let gets = async |key| connect(cluster.url("jobs")).await.lock(key).acquire().await.is_ok();
    eventually("a takeover", async || gets("nightly").await).await;
    assert!(!gets("held").await);
    // A lock manager sweeps when it starts, and spares a Lease in the second of its end.
    let is_swept = async || {
        let _sweeps = connect(cluster.url("jobs")).await;
        tokio::time::sleep(Duration::from_millis(500)).await; // The sweep runs in the background.
        lease(cluster, "jobs", "left").await.is_none()
    };
    eventually("the sweep", is_swept).await;
    assert!(lease(cluster, "jobs", "held").await.is_some() && lease(cluster, "jobs", "foreign").await.is_some());
}

async fn logins_rotate_and_refusals_name_their_fix(cluster: &Kubernetes) {
    let (accounts, file) = ("/api/v1/namespaces/shop/serviceaccounts", cluster.files.path("account-token"));
    let new_token = async || {
        cluster.request("DELETE", &format!("{accounts}/app"), None).await;
        cluster.create(accounts, json!({ "metadata": { "name": "app" } })).await;
        let issued = cluster.create(&format!("{accounts}/app/token"), json!({ "spec": {} })).await;
        std::fs::write(&file, issued["status"]["token"].as_str().unwrap()).unwrap();
    };
    let url = |namespace: &str, login: String| {
        format!("kubernetes://{namespace}?server={}&cacert={}&{login}", cluster.address, cluster.files.path("ca.pem"))
    };
    new_token().await;
    let locks = connect(url("shop", format!("token_file={file}"))).await;
    std::fs::write(&file, SECRET).unwrap();
    is_refused(builder(url("shop", format!("token_file={file}"))), "401").await;
    cluster.request("DELETE", &format!("{accounts}/app"), None).await;
    eventually("the old token to fail", async || locks.ping().await.is_err()).await;
    // Each 401 ends the connection that they share.
    for refused in futures_util::future::join_all((0..16).map(|_| locks.status("k"))).await {
        assert!(refused.as_ref().is_err_and(|error| error.to_string().contains("401")), "{refused:?}");
    }
    new_token().await;
    eventually("the new token to work", async || locks.ping().await.is_ok()).await;

    let [certificate, key] = ["client.pem", "client.key"].map(|name| cluster.files.path(name));
    release(hold(connect(url("shop", format!("cert={certificate}&key={key}"))).await.lock("by-certificate")).await)
        .await;
    is_refused(builder(cluster.url("default")), "a Role must grant").await;
    cluster.create_namespace("weak").await;
    let role = "/apis/rbac.authorization.k8s.io/v1/namespaces/weak/roles/distlock";
    let mut weak = cluster.request("GET", role, None).await.unwrap();
    weak["rules"][0]["verbs"] = json!(["get", "list", "create", "update", "delete"]);
    cluster.request("PUT", role, Some(weak)).await.unwrap();
    let lacks_patch = async || {
        builder(cluster.url("weak")).build().await.is_err_and(|error| error.to_string().contains("cannot patch"))
    };
    eventually("the missing right to show", lacks_patch).await;
    std::fs::write(&file, ADMIN_TOKEN).unwrap();
    is_refused(builder(url("missing", format!("token_file={file}"))), "\"missing\" not found").await;
}

async fn a_deleted_lease_stays_deleted(cluster: &Kubernetes, locks: &LockManager) {
    let guard = hold(locks.lock("deleted").ttl(SHORT)).await;
    cluster.request("DELETE", &format!("{}/deleted", leases_path("shop")), None).await.unwrap();
    soon("the loss", guard.lease().lost()).await;
    assert_eq!(lease(cluster, "shop", "deleted").await, None);
}
