//! Standbys, which follow a server and can take its place.

use uuid::Uuid;

use super::Postgres;
use super::folder::{Folder, program};
use crate::processes::tied;
use crate::waiting::eventually::eventually;

impl Postgres {
    /// Starts a standby with the same options. With `synchronous`, a commit waits from now on until
    /// the standby has it, too.
    pub async fn standby(&self, synchronous: bool) -> Postgres {
        let folder = Folder::create().await;
        let name = format!("standby_{}", Uuid::new_v4().simple());
        let source = format!(
            "host={} port={} user=postgres application_name={name}",
            self.folder.path().display(),
            self.port
        );
        let mut copy = tied::tied_as_postgres(program("pg_basebackup"));
        copy.args([
            "--checkpoint=fast",
            "--no-sync",
            "--write-recovery-conf",
            "--dbname",
            &source,
            "--pgdata",
        ]);
        copy.arg(folder.path().join("data")).current_dir("/");
        tied::finish(copy).await;
        let standby = self.options.clone().start_in(folder).await;
        if synchronous {
            self.wait_for(&name).await;
        }
        let state = if synchronous { "sync" } else { "async" };
        let follows = format!(
            "SELECT FROM pg_stat_replication
                WHERE application_name = '{name}' AND state = 'streaming' AND sync_state = '{state}'"
        );
        eventually("the standby to follow", || async {
            !self.query(&follows).await.is_empty()
        })
        .await;
        standby
    }

    /// Makes a standby the primary. Returns when it takes writes.
    pub async fn promote(&self) {
        // The setting may have come from the old primary. The new one has no standby yet.
        self.wait_for("").await;
        self.run("SELECT pg_promote(false)").await;
        let is_primary = || async {
            self.query("SELECT WHERE NOT pg_is_in_recovery()")
                .await
                .len()
                == 1
        };
        eventually("the standby to be the primary", is_primary).await;
    }

    /// Sets the synchronous standbys, for which each commit waits.
    async fn wait_for(&self, standbys: &str) {
        self.run(&format!(
            "ALTER SYSTEM SET synchronous_standby_names = '{standbys}'"
        ))
        .await;
        self.run("SELECT pg_reload_conf()").await;
    }
}
