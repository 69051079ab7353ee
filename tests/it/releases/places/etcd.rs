//! A row has a key, the ID of its lease, the seconds that are left of the lease, and the value. The
//! rows are in the order in which the keys were created.

use std::collections::HashSet;
use std::path::Path;

use harness::etcd::{self, decode, encode};
use serde_json::{Value, json};

use super::{Dump, Place, Row};

const NO_LEASE: &str = "0";

pub(in crate::releases) struct Etcd(etcd::Etcd);

impl Place for Etcd {
    const DUMP: &str = "etcd.tsv";

    async fn start() -> Etcd {
        Etcd(etcd::Options::single("").start().await)
    }

    fn url(&self) -> String {
        self.0.url()
    }

    async fn dump(&self, _: &Path) -> Vec<Row> {
        let everything = json!({
            "key": encode([0]), "range_end": encode([0]), "sort_target": "CREATE", "sort_order": "ASCEND",
        });
        let found = self.0.post("kv/range", &everything).await;
        let leases = self.0.leases().await;

        let text = |value: &Value| String::from_utf8(decode(value)).unwrap();
        let row = |entry: &Value| {
            let id = entry["lease"].as_str().unwrap_or(NO_LEASE);
            let lease = leases.iter().find(|lease| lease.id == id);
            let seconds = lease.map_or(0, |lease| lease.ttl.as_secs()).to_string();
            let (key, value) = (text(&entry["key"]), text(&entry["value"]));
            vec![key, id.to_owned(), seconds, value]
        };
        found["kvs"].as_array().unwrap().iter().map(row).collect()
    }

    async fn load(&self, dump: &Dump) {
        let mut granted = HashSet::from([NO_LEASE]);
        for row in dump.rows() {
            let [key, lease, seconds, value] = row[..] else {
                panic!("malformed row: {row:?}");
            };
            // Treat the leases of the crashed calls as expired. On a slow machine, they could
            // expire between the two requests below.
            if lease != NO_LEASE && seconds.parse::<u64>().unwrap() < 30 {
                continue;
            }

            if granted.insert(lease) {
                let grant = json!({ "ID": lease, "TTL": seconds });
                self.0.post("lease/grant", &grant).await;
            }
            let put = json!({ "key": encode(key), "lease": lease, "value": encode(value) });
            self.0.post("kv/put", &put).await;
        }
    }
}
