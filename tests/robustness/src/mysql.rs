//! MariaDB or MySQL: how it is set up, and what breaks it. No fault here is noted as a loss, so none excuses two holders.

use distlock::LockManager;
use harness::mysql::Mysql;
use tokio::time::sleep;

use crate::plan::{Fault, FaultKind};

pub(crate) async fn start() -> Mysql {
    let server = Mysql::start("--max-connections=1000").await;
    LockManager::connect(server.url())
        .await
        .expect("the server runs")
        .migrate()
        .await
        .expect("the user has all rights");
    server
}

pub(crate) async fn strike(server: &Mysql, fault: &Fault) {
    match fault.kind {
        FaultKind::Freeze => {
            server.freeze();
            sleep(fault.lasts).await;
            server.thaw();
        }
        FaultKind::RestartWithData => {
            server.kill();
            sleep(fault.lasts).await;
            server.restart().await;
        }
        FaultKind::Disconnect => server.disconnect().await,
        FaultKind::LockTable => {
            let locks =
                ["LOCK TABLES shop.distlock_records WRITE", "BEGIN; SELECT 1 FROM shop.distlock_records FOR UPDATE"];
            let _session = server.run(locks[fault.victim % 2]).await;
            sleep(fault.lasts).await;
        }
        FaultKind::Vacuum => drop(server.run("OPTIMIZE TABLE shop.distlock_records").await),
        FaultKind::Forbid(_) => {
            server.run("SET GLOBAL read_only = 1").await;
            sleep(fault.lasts).await;
            server.run("SET GLOBAL read_only = 0").await;
        }
        _ => {}
    }
}
