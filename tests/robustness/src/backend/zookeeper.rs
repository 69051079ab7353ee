//! Starts ZooKeeper, and injects the same faults as for etcd. ZooKeeper must survive all of them
//! without losing data.

use std::time::Duration;

use async_trait::async_trait;
use harness::daemon::Daemon;
use harness::zookeeper::{Options, ZooKeeper};

use super::{Backend, consensus};
use crate::plan::Fault;
use crate::scale::scaled;
use crate::world::World;

const SESSION: Duration = Duration::from_secs(10);

/// Starts a three-server ensemble with short timeouts, so that a new leader can be elected before a
/// fault ends.
pub(super) async fn start() -> ZooKeeper {
    let config = format!(
        "tickTime=500\nsyncLimit=4\ninitLimit=10\nmaxSessionTimeout={}",
        scaled(SESSION).as_millis()
    );
    Options {
        has_links: true,
        config,
        ..Options::default()
    }
    .start()
    .await
}

#[async_trait(?Send)]
impl Backend for ZooKeeper {
    fn addresses(&self) -> Vec<String> {
        self.addresses.clone()
    }

    fn url(&self, hosts: &str) -> String {
        format!(
            "zookeeper://{hosts}?session_timeout={}",
            scaled(SESSION).as_secs()
        )
    }

    async fn inject(&self, _: &World, fault: &Fault) {
        consensus::inject(self, None, fault).await;
    }

    async fn entries(&self) -> Vec<String> {
        let paths = self
            .list("/distlock")
            .await
            .into_iter()
            .map(|(path, ..)| path);
        paths.filter(|path| path.contains("-lock-")).collect()
    }

    fn logs(&self) -> Vec<String> {
        self.members.iter().map(Daemon::log).collect()
    }
}
