//! Starts MariaDB or MySQL, and injects faults into it. The server must survive every fault without
//! losing data, so two holders of one lock always fails the test.

use async_trait::async_trait;
use distlock::LockManager;
use harness::mysql::Mysql;
use tokio::time::sleep;

use super::{Backend, holders_and_waiters};
use crate::plan::{Fault, FaultKind};
use crate::world::World;

pub(super) async fn start() -> Mysql {
    let server = Mysql::start("--max-connections=1000").await;
    LockManager::connect(server.url())
        .await
        .expect("the server runs")
        .migrate()
        .await
        .expect("the user has all rights");
    server
}

#[async_trait(?Send)]
impl Backend for Mysql {
    fn addresses(&self) -> Vec<String> {
        vec![self.address()]
    }

    fn url(&self, hosts: &str) -> String {
        self.url_at(hosts) + "?ssl-mode=disabled"
    }

    async fn inject(&self, _: &World, fault: &Fault) {
        match fault.kind {
            FaultKind::Freeze => {
                self.freeze();
                sleep(fault.lasts).await;
                self.thaw();
            }
            FaultKind::RestartWithData => {
                self.kill();
                sleep(fault.lasts).await;
                self.restart().await;
            }
            FaultKind::Disconnect => self.disconnect().await,
            FaultKind::LockTable => {
                let locks = [
                    "LOCK TABLES shop.distlock_records WRITE",
                    "BEGIN; SELECT 1 FROM shop.distlock_records FOR UPDATE",
                ];
                let _session = self.run(locks[fault.victim % 2]).await;
                sleep(fault.lasts).await;
            }
            FaultKind::Vacuum => drop(self.run("OPTIMIZE TABLE shop.distlock_records").await),
            FaultKind::Forbid(_) => {
                self.run("SET GLOBAL read_only = 1").await;
                sleep(fault.lasts).await;
                self.run("SET GLOBAL read_only = 0").await;
            }
            _ => {}
        }
    }

    async fn entries(&self) -> Vec<String> {
        holders_and_waiters(self.entries("").await)
    }

    fn logs(&self) -> Vec<String> {
        vec![self.log()]
    }
}
