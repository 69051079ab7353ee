//! Kubernetes on three members of etcd.
//!
//! The API server shares the processors with etcd and with the clients. Under that load, a write
//! may take longer than the timeout of a release, although the probe thread still gets a processor.
//! So a slow write counts as a stall. Two rules keep distlock from excusing itself that way: the
//! probe uses plain HTTP, and no run passes in which distlock has sent too many requests.

use std::cell::Cell;
use std::time::Duration;

use async_trait::async_trait;
use harness::kubernetes::Kubernetes as Cluster;
use serde_json::json;
use tokio::time::sleep;

use super::{Backend, consensus};
use crate::loss::Stall;
use crate::plan::{Fault, FaultKind};
use crate::scale::scaled;
use crate::timestamp::Timestamp;
use crate::world::World;

const NAMESPACE: &str = "locks";

/// The probe writes a `ConfigMap`, so that its requests don't count as those of distlock.
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// A longer probe is a stall. It is a read and a write, as is the release of a dropped call.
const SLOW: Duration = Duration::from_millis(100);

/// The pause after a probe that wasn't slow.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Kubernetes {
    cluster: Cluster,
    /// The requests that earlier processes of the API server have answered.
    requests_before_crashes: Cell<u64>,
}

impl Kubernetes {
    pub(super) async fn start() -> Kubernetes {
        let cluster = Cluster::start_on(consensus::start_etcd().await).await;
        cluster.create_namespace(NAMESPACE).await;
        let probe = json!({ "metadata": { "name": "probe" } });
        cluster.create(CONFIG_MAPS, probe).await;

        Kubernetes {
            cluster,
            requests_before_crashes: Cell::new(0),
        }
    }

    async fn lease_requests(&self) -> u64 {
        let metric = ["apiserver_request_total{", "resource=\"leases\""];
        self.requests_before_crashes.get() + self.cluster.count(&metric).await
    }
}

#[async_trait(?Send)]
impl Backend for Kubernetes {
    fn addresses(&self) -> Vec<String> {
        vec![self.cluster.address.clone()]
    }

    fn url(&self, hosts: &str) -> String {
        self.cluster.url_at(NAMESPACE, hosts)
    }

    async fn inject(&self, _: &World, fault: &Fault) {
        // A restart resets the server's metrics.
        if fault.kind == FaultKind::Crash {
            self.requests_before_crashes
                .set(self.lease_requests().await);
        }

        consensus::inject(&self.cluster.etcd, Some(&self.cluster.server), fault).await;
        self.cluster.ready().await;
    }

    async fn measure_stalls(&self, stalls: &mut Vec<Stall>) {
        let path = format!("{CONFIG_MAPS}/probe");
        loop {
            // Either request fails during some faults.
            let from = Timestamp::now();
            if let Some(mut probe) = self.cluster.request("GET", &path, None).await {
                probe["data"] = json!({ "time": from.to_string() });
                self.cluster.request("PUT", &path, Some(probe)).await;
            }

            let to = Timestamp::now();
            if to > from + scaled(SLOW) {
                stalls.push(Stall { from, to });
            } else {
                sleep(scaled(PAUSE)).await;
            }
        }
    }

    async fn requests(&self) -> Option<u64> {
        Some(self.lease_requests().await)
    }

    async fn entries(&self) -> Vec<String> {
        let leases = self.cluster.leases(NAMESPACE).await;
        // A saved result keeps its Lease, which then has no holder.
        let keys = leases
            .iter()
            .filter(|lease| {
                let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
                !holder.is_empty() || lease["metadata"]["annotations"]["distlock/result"].is_null()
            })
            .filter_map(|lease| lease["metadata"]["annotations"]["distlock/key"].as_str());
        keys.map(str::to_owned).collect()
    }

    fn logs(&self) -> Vec<String> {
        self.cluster.etcd.logs()
    }
}
