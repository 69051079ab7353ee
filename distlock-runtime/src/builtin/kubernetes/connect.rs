//! Connects to the API server, and adds the path and credentials to each request.

use std::net::SocketAddr;
use std::sync::Arc;

use http::Method;
use http::request::Builder;

use super::Cluster;
use super::api::{Found, parse};
use super::client::Client;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::net::link::ConnectAttempt;
use crate::builtin::net::names::Trial;
use crate::builtin::net::url::Host;
use crate::store::{Cause, StoreError};

/// The name of a Lease that only dry runs use.
pub(super) const PING: &str = "distlock-ping";

impl Cluster {
    /// Connects, and serves the connection until it ends.
    pub(super) async fn serve(self: Arc<Self>, attempt: ConnectAttempt<Client>) {
        // No test request is needed, because the TLS handshake already shows that the server is
        // alive.
        let greet = |stream| Client::open(stream, &self.target);
        let trial = |host: &Host| -> Trial {
            let (cluster, host) = (self.clone(), host.clone());
            Arc::new(move |address| boxed(cluster.clone().try_address(host.clone(), address)))
        };
        self.target.serve(attempt, greet, trial).await;
    }

    /// Connects to one address of a host, and creates a Lease there as a dry run.
    async fn try_address(self: Arc<Self>, host: Host, address: SocketAddr) -> Result<()> {
        let stream = self.target.open(&host, address).await?;
        let (client, _driver) = Client::open(stream, &self.target).await?;

        let token = self.read_token().await?;
        let request = self.request(&client, &Method::POST, &self.path("?dryRun=All"), token);
        let response = client.call(request, ping().to_string().into()).await;
        let response = response.map_err(|broken| broken.explain(&address.to_string()))?;

        unless_full(parse(&self.target, &response))
    }

    /// Returns the path of the Leases, followed by `rest`.
    pub(super) fn path(&self, rest: &str) -> String {
        format!(
            "/apis/coordination.k8s.io/v1/namespaces/{}/leases{rest}",
            self.namespace
        )
    }

    /// Starts a request, with the content type and the bearer token.
    pub(super) fn request(
        &self,
        http: &Client,
        method: &Method,
        path: &str,
        token: Option<String>,
    ) -> Builder {
        let kind = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };

        let request = http
            .request(method.clone(), &format!("{}{path}", self.base_path))
            .header("content-type", kind);
        match token {
            Some(token) => request.header("authorization", format!("Bearer {token}")),
            None => request,
        }
    }

    /// Reads the token from the `credentials` callback, or else from the token file.
    pub(super) async fn read_token(&self) -> Result<Option<String>> {
        let unreadable = |error| {
            StoreError::permanent(format!(
                "failed to read the token from `token_file` or the pod's service account: {error}"
            ))
        };

        let target = &self.target;
        let token = match (
            target.credentials.fetch(target.connect_timeout).await?,
            &self.token_file,
        ) {
            (Some(credentials), _) => credentials.password,
            (None, Some(file)) => std::fs::read_to_string(file).map_err(unreadable)?,
            (None, None) => return Ok(None),
        };

        Ok(Some(
            distlock_duration::trimmed(&token)
                .trim_start_matches("Bearer ")
                .to_owned(),
        ))
    }
}

/// Returns the Lease that a ping creates as a dry run.
pub(super) fn ping() -> serde_json::Value {
    serde_json::json!({ "metadata": { "name": PING } })
}

/// Treats a creation as successful if it was rejected only because of a quota. In that case, the
/// server has already checked the login and permissions, and existing Leases can still be written.
pub(super) fn unless_full(created: Result<Option<Found>>) -> Result<()> {
    match created {
        Err(error) if !error.is(Cause::Full) => Err(error),
        _ => Ok(()),
    }
}
