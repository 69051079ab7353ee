//! Tests setups on Kubernetes. Each setup has its own namespace.

use harness::eventually::eventually;
use harness::kubernetes::{self, Kubernetes, leases_path};
use harness::machine::skip;
use harness::proxy::Proxy;
use harness::server::free_port;
use serde_json::json;

use crate::table::Table;

/// The RBAC verbs that the manual requires.
const VERBS: [&str; 6] = ["get", "list", "watch", "create", "patch", "delete"];

#[tokio::test]
async fn kubernetes_setups_work() {
    if kubernetes::is_missing() {
        return skip("the API server of Kubernetes is missing");
    }
    let table = Table::new("kubernetes");
    let cluster = Kubernetes::start().await;
    tokio::join!(
        role_of_the_guide(&table, &cluster),
        without(&table, &cluster, "watch"),
        without(&table, &cluster, "list"),
        named_leases(&table, &cluster),
        reader(&table, &cluster),
        url_forms(&table, &cluster),
        quota(&table, &cluster),
    );
    table.finish();
}

async fn role_of_the_guide(table: &Table, cluster: &Kubernetes) {
    cluster.create_namespace_with("guide", &VERBS).await;
    let row = table.row("the Role of the guide", cluster.url("guide"));
    row.use_everything().await;
}

/// Tests a Role without one of the verbs that the manual describes as optional.
async fn without(table: &Table, cluster: &Kubernetes, verb: &str) {
    let namespace = format!("no-{verb}");
    let verbs: Vec<_> = VERBS.into_iter().filter(|it| *it != verb).collect();
    cluster.create_namespace_with(&namespace, &verbs).await;
    let row = table.row(&format!("a Role without {verb}"), cluster.url(&namespace));
    row.lock().await;
    row.save_and_forget().await;
    row.mark_and_resolve().await;
}

/// Tests the more restrictive Role from the manual. It allows `create` and `list` on all Leases,
/// but limits the other verbs to the Leases listed in `resourceNames`.
async fn named_leases(table: &Table, cluster: &Kubernetes) {
    cluster
        .create_namespace_with("named", &["create", "list"])
        .await;
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/named/roles/distlock";
    let mut role = cluster.request("GET", path, None).await.unwrap();
    let mut named = role["rules"][0].clone();
    named["verbs"] = json!(["get", "watch", "patch", "delete"]);
    named["resourceNames"] = json!(["held", "paid", "distlock-tokens"]);

    // An idempotent call also reads its key's mark, which is under `paid%distlock.mark`.
    let mut mark = named.clone();
    mark["verbs"] = json!(["get"]);
    mark["resourceNames"] =
        json!(["distlock-703a2a85399d410885e9eb161607d58ee06ead1b35057d28181b2e83c1c46fce"]);

    role["rules"].as_array_mut().unwrap().extend([named, mark]);
    cluster.request("PUT", path, Some(role)).await.unwrap();
    let asked = json!({ "namespace": "named", "verb": "get", "name": "held" });
    cluster.until_allowed(asked).await;
    let row = table.row("a Role that names its Leases", cluster.url("named"));
    row.lock().await;
    row.save_and_forget().await;
}

async fn reader(table: &Table, cluster: &Kubernetes) {
    let verbs = ["get", "list"];
    cluster.create_namespace_with("reader", &verbs).await;
    let row = table.row("a Role that may only read", cluster.url("reader"));
    row.run("list").await;
    row.run("show k").await;
}

async fn url_forms(table: &Table, cluster: &Kubernetes) {
    cluster.create_namespace_with("urls", &VERBS).await;
    let relay = Proxy::start_before(cluster.address.clone(), free_port()).await;
    let url = cluster.url_at("urls", &relay.address()) + "&prefix=relayed:";
    let row = table.row("a prefix, through a TCP relay", url);
    row.use_briefly().await;

    let row = table.row("a prefix in each place", cluster.url("urls"));
    row.use_a_prefix_in_each_place('&').await;

    let url = format!("kubernetes://urls?server=https://{}", cluster.address);
    let row = table
        .row("a client certificate", url)
        .env("DISTLOCK_CACERT", &cluster.files.path("ca.pem"))
        .env("DISTLOCK_CERT", &cluster.files.path("client.pem"))
        .env("DISTLOCK_CERT_KEY", &cluster.files.path("client.key"));
    row.use_briefly().await;
}

async fn quota(table: &Table, cluster: &Kubernetes) {
    cluster.create_namespace_with("full", &VERBS).await;
    let row = table.row("the quota of Leases is used up", cluster.url("full"));
    row.use_briefly().await;
    use_up_quota(cluster, "full").await;
    row.inspect().await;
    row.run("run new JOB").await;
    row.run("forget paid").await;
}

async fn use_up_quota(cluster: &Kubernetes, namespace: &str) {
    let path = format!("/api/v1/namespaces/{namespace}/resourcequotas");
    let count = json!({ "count/leases.coordination.k8s.io": "2" });
    let quota = json!({ "metadata": { "name": "leases" }, "spec": { "hard": count } });
    let mut quota = cluster.create(&path, quota).await;
    // Set the quota's status ourselves, because this cluster has no controller that counts Leases.
    quota["status"] = json!({ "hard": count, "used": count });
    let status = format!("{path}/leases/status");
    cluster.request("PUT", &status, Some(quota)).await.unwrap();
    let dry_run = format!("{}?dryRun=All", leases_path(namespace));
    eventually("the quota to refuse a Lease", async || {
        let lease = json!({ "metadata": { "name": "probe" } });
        let created = cluster.request("POST", &dry_run, Some(lease)).await;
        created.is_none()
    })
    .await;
}
