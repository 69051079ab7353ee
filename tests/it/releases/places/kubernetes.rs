//! A row has one Lease as JSON, without the metadata that the API server assigns.

use std::path::Path;
use std::sync::Arc;

use harness::kubernetes::{self, leases_path};
use harness::shared::Shared;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use uuid::Uuid;

use super::{Dump, Place, Row};

const TIMES: [&str; 3] = [
    "/metadata/annotations/distlock~1expires",
    "/spec/acquireTime",
    "/spec/renewTime",
];

pub(in crate::releases) struct Kubernetes {
    server: Arc<kubernetes::Kubernetes>,
    namespace: String,
}

impl Place for Kubernetes {
    const DUMP: &str = "kubernetes.tsv";

    async fn start() -> Kubernetes {
        static SERVER: Shared<kubernetes::Kubernetes> = Shared::new();
        let server = SERVER.get_or_start(kubernetes::Kubernetes::start()).await;

        let namespace = Uuid::new_v4().to_string();
        server.create_namespace(&namespace).await;
        Kubernetes { server, namespace }
    }

    fn url(&self) -> String {
        self.server.url(&self.namespace)
    }

    async fn dump(&self, _: &Path) -> Vec<Row> {
        let row = |mut lease: Value| {
            let metadata = lease["metadata"].as_object_mut().unwrap();
            metadata.retain(|field, _| ["name", "labels", "annotations"].contains(&&**field));
            vec![lease.to_string()]
        };
        let leases = self.server.leases(&self.namespace).await;
        leases.into_iter().map(row).collect()
    }

    async fn load(&self, dump: &Dump) {
        let age = SignedDuration::from_millis(dump.age());
        let path = leases_path(&self.namespace);

        for row in dump.rows() {
            let mut lease: Value = serde_json::from_str(row[0]).unwrap();
            for pointer in TIMES {
                if let Some(Value::String(time)) = lease.pointer_mut(pointer) {
                    *time = format!("{:.6}", time.parse::<Timestamp>().unwrap() + age);
                }
            }
            self.server.create(&path, lease).await;
        }
    }
}
