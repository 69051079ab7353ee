//! A row has a znode's path and its data. Parents come before their children.
//!
//! A result's expiry is counted from the last write of its znode, so there are no times to move.

use std::path::Path;

use harness::zookeeper::client::{Acls, CreateMode};
use harness::zookeeper::{self, Options};

use super::{Dump, Place, Row};

pub(in crate::releases) struct ZooKeeper(zookeeper::ZooKeeper);

impl Place for ZooKeeper {
    const DUMP: &str = "zookeeper.tsv";

    async fn start() -> ZooKeeper {
        ZooKeeper(Options::single("maxSessionTimeout=600000").start().await)
    }

    fn url(&self) -> String {
        format!("{}?session_timeout=600", self.0.url())
    }

    async fn dump(&self, _: &Path) -> Vec<Row> {
        let client = self.0.client().await;
        let (mut paths, mut rows) = (vec!["/distlock".to_owned()], Vec::new());
        while let Some(path) = paths.pop() {
            let (data, _) = client.get_data(&path).await.unwrap();
            let children = client.list_children(&path).await.unwrap();
            paths.extend(children.iter().map(|child| format!("{path}/{child}")));
            rows.push(vec![path, String::from_utf8(data).unwrap()]);
        }
        rows.sort();
        rows
    }

    async fn load(&self, dump: &Dump) {
        let client = self.0.client().await;
        for row in dump.rows() {
            let (path, data) = (row[0], row[1].as_bytes());

            // A caller's node is ephemeral, but its session can't be loaded. Let the server number
            // the node, so that later callers queue up behind it.
            if let Some((name, _)) = path.rsplit_once("-lock-") {
                let options = CreateMode::PersistentSequential.with_acls(Acls::anyone_all());
                let name = format!("{name}-lock-");
                client.create(&name, data, &options).await.unwrap();
            } else {
                let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
                client.create(path, data, &options).await.unwrap();
            }
        }
    }
}
