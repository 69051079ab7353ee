//! Tests what still works if a namespace has reached its quota, or if the user is read-only or
//! can't list its own permissions.

use distlock::Severity;

use super::*;

pub(super) async fn a_full_namespace_is_read_and_cleaned(cluster: &Kubernetes) {
    const COUNT: &str = "count/leases.coordination.k8s.io";
    cluster.create_namespace("full").await;
    let url = cluster.url("full");
    pay(&connect(&url).await, "paid", "receipt".to_owned())
        .await
        .unwrap();
    // Write the quota's status ourselves, because the test cluster has no controller to do it.
    let path = "/api/v1/namespaces/full/resourcequotas";
    let quota = json!({ "metadata": { "name": "leases" }, "spec": { "hard": { COUNT: "1" } } });
    let mut quota = cluster.create(path, quota).await;
    quota["status"] = json!({ "hard": { COUNT: "1" }, "used": { COUNT: "1" } });
    let status = format!("{path}/leases/status");
    cluster.request("PUT", &status, Some(quota)).await.unwrap();

    eventually("the quota", async || {
        let Ok(locks) = builder(&url).build().await else {
            return false;
        };
        let acquired = locks.lock("new").acquire().await;
        acquired.is_err_and(|error| {
            error
                .to_string()
                .contains("raise the namespace's ResourceQuota")
        })
    })
    .await;
    let locks = connect(&url).await;
    assert_eq!(pay(&locks, "paid", String::new()).await.unwrap(), "receipt");
    assert!(locks.status("paid").await.unwrap().result.is_some());
    assert_eq!(locks.doubts("").await.unwrap(), []);
    assert!(locks.forget("paid").await.unwrap());
    assert!(lease(cluster, "full", "paid").await.is_none());
}

pub(super) async fn a_reader_lists_locks_and_gets_none(cluster: &Kubernetes) {
    cluster
        .create_namespace_with("read", &["get", "list"])
        .await;
    let locks = connect(cluster.url("read")).await;
    assert_eq!(locks.list("").into_vec().await.unwrap(), []);
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(
        error.to_string().contains("the user's Role must grant"),
        "{error}"
    );
}

/// This test revokes every user's right to list their own permissions. Other tests rely on that
/// right, so this test needs its own server.
#[tokio::test]
async fn missing_permissions_are_detected_even_if_the_user_cannot_list_its_permissions() {
    let cluster = Kubernetes::start().await;
    cluster.create_namespace("all").await;
    cluster
        .create_namespace_with("few", &["get", "create"])
        .await;
    let binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:basic-user";
    eventually("the default roles", async || {
        cluster.request("DELETE", binding, None).await.is_some()
    })
    .await;
    let is_unknown = async |namespace| {
        let locks = builder(cluster.url(namespace)).build_lazy().unwrap();
        let findings = locks.diagnose().await;
        findings
            .iter()
            .any(|found| found.severity == Severity::Unknown)
    };
    eventually("an unknown finding", async || is_unknown("few").await).await;
    assert!(!is_unknown("all").await);
    // This user can create a Lease but can't renew it, so the acquisition must fail up front.
    let locks = connect(cluster.url("few")).await;
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(
        error.to_string().contains("the user's Role must grant"),
        "{error}"
    );
    assert!(lease(&cluster, "few", "k").await.is_none());
}
