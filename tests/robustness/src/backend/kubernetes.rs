//! Starts a Kubernetes API server on a three-member etcd cluster, and injects faults into both.
//!
//! The API server shares the CPUs with etcd and the clients. Under that load, a write may take
//! longer than the release timeout even though the machine as a whole hasn't stalled. We therefore
//! send probe writes, and treat a slow one as a stall, which extends the checks' time limits. To
//! make sure that this doesn't hide bugs in distlock, the probe calls the API directly, and a run
//! always fails if distlock sent too many requests.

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

/// The probe writes a `ConfigMap`, so that its requests aren't counted as distlock's.
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// If a probe takes longer than this, the API server is considered stalled. Each probe does one
/// read and one write, the same as releasing a lock after a call is cancelled.
const SLOW: Duration = Duration::from_millis(100);

/// The pause between two probes. It is skipped after a slow probe.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Kubernetes {
    cluster: Cluster,
    /// The number of requests that the API server handled before its last restart.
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
        // Save the request count first, because a restart resets the server's metrics.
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
            // Ignore failures, because some faults make the probe's read or write fail.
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
        // Skip Leases that have a saved result but no holder, because they are expected to stay in
        // the store.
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
