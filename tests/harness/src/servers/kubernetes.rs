//! A real `kube-apiserver` with RBAC and a dedicated etcd. It has no nodes and no controllers.
//!
//! Set `DISTLOCK_KUBE_APISERVER` to use a different binary. Relative paths are resolved from the
//! repository root.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::processes::daemon::{Daemon, words};
use crate::servers::certificates::Certificates;
use crate::servers::etcd::{self, Etcd};
use crate::servers::quorum::exchange;
use crate::servers::redis::server::free_port;
use crate::waiting::admission::heavy_start;
use crate::waiting::eventually::SOON;

/// The bearer token for the user `app`, who only has the permissions granted by
/// [`Kubernetes::create_namespace`].
pub const APP_TOKEN: &str = "app-token";
pub const ADMIN_TOKEN: &str = "admin-token";

/// The RBAC verbs that the manual tells users to grant.
pub const VERBS: [&str; 6] = ["get", "list", "watch", "create", "patch", "delete"];

pub struct Kubernetes {
    pub server: Daemon,
    pub address: String,
    /// A `kubectl proxy` process. It accepts plain HTTP requests, and forwards them to the API
    /// server over a single connection, authenticated as the administrator.
    _admin_proxy: Daemon,
    pub admin_address: String,
    /// The certificates. Their folder also contains a `token` file with [`APP_TOKEN`].
    pub files: Certificates,
    pub etcd: Etcd,
}

pub fn program(name: &str) -> PathBuf {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    if name == "kubectl" {
        return root.join("target/tools/kubernetes-client-1.34/bin/kubectl");
    }

    match std::env::var_os("DISTLOCK_KUBE_APISERVER") {
        Some(server) => root.join(server).with_file_name(name),
        None => root.join(format!("target/tools/kubernetes-server-1.34/bin/{name}")),
    }
}

pub fn is_missing() -> bool {
    !program("kube-apiserver").exists() || !program("kubectl").exists()
}

impl Kubernetes {
    pub async fn start() -> Kubernetes {
        Kubernetes::start_on(etcd::Options::single("").start().await).await
    }

    pub async fn start_on(etcd: Etcd) -> Kubernetes {
        let _turn = heavy_start().await;
        let (files, port) = (Certificates::new(), free_port());
        fs::write(
            files.path("users.csv"),
            format!("{ADMIN_TOKEN},admin,1,system:masters\n{APP_TOKEN},app,2\n"),
        )
        .unwrap();
        fs::write(files.path("token"), format!("{APP_TOKEN}\n")).unwrap();
        let [users, certificate, key, authority] =
            ["users.csv", "cert.pem", "key.pem", "ca.pem"].map(|name| files.path(name));
        // Store objects as JSON, so that tests can read Leases directly from etcd.
        let line = format!(
            "--etcd-servers=http://{} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port} \
             --endpoint-reconciler-type=none --tls-cert-file={certificate} --tls-private-key-file={key} --client-ca-file={authority} \
             --token-auth-file={users} --authorization-mode=RBAC --service-cluster-ip-range=10.0.0.0/24 \
             --service-account-issuer=https://127.0.0.1:{port} --service-account-key-file={certificate} \
             --service-account-signing-key-file={key} --storage-media-type=application/json",
            etcd.addresses.join(",http://")
        );
        let server = Daemon::start(
            program("kube-apiserver"),
            words(&line),
            files.path("server.log").into(),
        )
        .await;

        let admin_port = free_port();
        let line = format!(
            "proxy --address=127.0.0.1 --port={admin_port} --kubeconfig=/dev/null \
             --server=https://127.0.0.1:{port} --certificate-authority={authority} --token={ADMIN_TOKEN}"
        );
        let log = files.path("proxy.log").into();
        let admin_proxy = Daemon::start(program("kubectl"), words(&line), log).await;

        let kubernetes = Kubernetes {
            server,
            _admin_proxy: admin_proxy,
            admin_address: format!("127.0.0.1:{admin_port}"),
            address: format!("127.0.0.1:{port}"),
            files,
            etcd,
        };
        kubernetes.ready().await;
        kubernetes
    }

    pub async fn ready(&self) {
        let has_namespace = || async {
            self.request("GET", "/api/v1/namespaces/default", None)
                .await
                .is_some()
        };
        self.server
            .until(|| async {
                self.request("GET", "/readyz", None).await.is_some() && has_namespace().await
            })
            .await;
    }

    pub async fn restart(&self) {
        self.server.relaunch().await;
        self.ready().await;
    }

    /// Returns a URL for connecting through `address` as the user `app`.
    pub fn url_at(&self, namespace: &str, address: &str) -> String {
        let [token, authority] = ["token", "ca.pem"].map(|name| self.files.path(name));
        format!(
            "kubernetes://{namespace}?server=https://{address}&token_file={token}&cacert={authority}"
        )
    }

    pub fn url(&self, namespace: &str) -> String {
        self.url_at(namespace, &self.address)
    }

    /// Creates a namespace in which the user `app`, the service account `app` and the `client`
    /// certificate are allowed to use locks.
    pub async fn create_namespace(&self, name: &str) {
        self.create_namespace_with(name, &VERBS).await;
    }

    /// Like [`Self::create_namespace`], but grants only these verbs.
    pub async fn create_namespace_with(&self, name: &str, verbs: &[&str]) {
        let (named, rbac) = (
            json!({ "name": "distlock" }),
            format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{name}"),
        );
        self.create(
            "/api/v1/namespaces",
            json!({ "metadata": { "name": name } }),
        )
        .await;
        let rule = json!({ "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": verbs });
        self.create(
            &format!("{rbac}/roles"),
            json!({ "metadata": named, "rules": [rule] }),
        )
        .await;
        let account = json!({ "kind": "ServiceAccount", "name": "app", "namespace": name });
        let subjects = json!([{ "kind": "User", "name": "app" }, { "kind": "User", "name": "client" }, account]);
        let binding = json!({ "metadata": named, "roleRef": { "kind": "Role", "name": "distlock" }, "subjects": subjects });
        self.create(&format!("{rbac}/rolebindings"), binding).await;
        self.until_allowed(json!({ "namespace": name, "verb": verbs[0] }))
            .await;
    }

    /// Waits until a new Role has taken effect and the user `app` can access Leases. `asked`
    /// describes the access to check: a `namespace`, a `verb`, and optionally a `name`.
    pub async fn until_allowed(&self, mut asked: Value) {
        asked["group"] = json!("coordination.k8s.io");
        asked["resource"] = json!("leases");
        let review = json!({ "spec": { "user": "app", "resourceAttributes": asked } });
        let reviewed = || {
            self.create(
                "/apis/authorization.k8s.io/v1/subjectaccessreviews",
                review.clone(),
            )
        };
        self.server
            .until(|| async { reviewed().await["status"]["allowed"] == true })
            .await;
    }

    pub async fn create(&self, path: &str, object: Value) -> Value {
        self.request("POST", path, Some(object))
            .await
            .unwrap_or_else(|| panic!("{path} is refused:\n{}", self.server.log()))
    }

    /// Sends a request as the administrator. Returns `None` if it fails.
    pub async fn request(&self, method: &str, path: &str, body: Option<Value>) -> Option<Value> {
        self.send(method, path, body)
            .await
            .map(|answer| serde_json::from_str(&answer).unwrap_or_default())
    }

    /// Sums the values of all server metrics whose lines contain every string in `texts`.
    pub async fn count(&self, texts: &[&str]) -> u64 {
        let metrics = self.send("GET", "/metrics", None).await.unwrap();
        let lines = metrics
            .lines()
            .filter(|line| texts.iter().all(|text| line.contains(text)));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }

    /// Returns the response body, or `None` if the request didn't succeed.
    async fn send(&self, method: &str, path: &str, body: Option<Value>) -> Option<String> {
        let body = body.map_or_default(|body| body.to_string());
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = exchange(&self.admin_address, &request);
        let response = tokio::time::timeout(SOON, response).await.ok()??;

        let (head, body) = response.split_once("\r\n\r\n")?;
        head.starts_with("HTTP/1.0 2").then(|| body.to_owned())
    }

    /// Reads a namespace's Leases directly from etcd.
    pub async fn leases(&self, namespace: &str) -> Vec<Value> {
        let leases = self
            .etcd
            .list(&format!("/registry/leases/{namespace}/"))
            .await;
        leases
            .iter()
            .map(|(_, lease)| serde_json::from_slice(lease).unwrap())
            .collect()
    }
}

/// The path of a namespace's Leases in the API.
pub fn leases_path(namespace: &str) -> String {
    format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")
}
