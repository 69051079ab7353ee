//! Hand-written code for Kubernetes: it creates a Lease, and deletes it again.

use harness::kubernetes::{APP_TOKEN, Kubernetes, leases_path};
use reqwest::{Certificate, Client, RequestBuilder};
use serde_json::{Value, json};

pub(super) struct LeaseByHand {
    /// Sends all requests over one HTTP/2 connection.
    client: Client,
    /// The URL of the namespace's Leases.
    url: String,
}

impl LeaseByHand {
    pub(super) fn new(cluster: &Kubernetes, namespace: &str) -> LeaseByHand {
        // This fails only if a provider is installed already.
        #[allow(
            deprecated,
            reason = "distlock's `tls` feature builds only this provider"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();

        let authority = std::fs::read(cluster.files.path("ca.pem")).unwrap();
        LeaseByHand {
            client: Client::builder()
                .tls_certs_only([Certificate::from_pem(&authority).unwrap()])
                .no_proxy()
                .build()
                .unwrap(),
            url: format!("https://{}{}", cluster.address, leases_path(namespace)),
        }
    }

    /// Acquires and releases a lock. The delete request has a precondition, so that it can't delete
    /// another holder's Lease.
    pub(super) async fn cycle(&self, key: &str) {
        let name = key.replace(':', "-");
        let lease = json!({
            "metadata": { "name": name },
            "spec": { "holderIdentity": "web-1", "leaseDurationSeconds": 30 },
        });
        let created = send(self.client.post(&self.url).json(&lease)).await;
        let options = json!({ "preconditions": { "uid": created["metadata"]["uid"] } });
        let delete = self.client.delete(format!("{}/{name}", self.url));
        send(delete.json(&options)).await;
    }
}

async fn send(request: RequestBuilder) -> Value {
    let response = request.bearer_auth(APP_TOKEN).send().await.unwrap();
    response.error_for_status().unwrap().json().await.unwrap()
}
