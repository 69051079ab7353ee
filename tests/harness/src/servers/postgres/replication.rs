//! Standbys that replicate a server and can be promoted to replace it.

use std::os::unix::fs::PermissionsExt;

use uuid::Uuid;

use super::folder::{Folder, program};
use super::{Options, Postgres};
use crate::injection::network::Host;
use crate::processes::daemon::Daemon;
use crate::processes::tied;
use crate::waiting::eventually::eventually;

impl Postgres {
    /// Starts a standby with the same options. If `synchronous` is set, all later commits wait
    /// until the standby has received them.
    pub async fn standby(&self, synchronous: bool) -> Postgres {
        self.start_standby(self.options.clone(), synchronous).await
    }

    /// Like [`Self::standby`], but on another host in this server's network.
    pub async fn standby_on(&self, host: &Host, synchronous: bool) -> Postgres {
        self.start_standby(self.options.clone().on(host), synchronous)
            .await
    }

    async fn start_standby(&self, options: Options, synchronous: bool) -> Postgres {
        let folder = Folder::create().await;
        let name = self.copy_to(&folder, &options).await;
        let standby = options.start_in(folder).await;

        if synchronous {
            self.wait_for(&name).await;
        }
        self.until_followed(&name, synchronous).await;
        standby
    }

    /// Discards this server's data, and restarts it at the same address as a standby of `primary`.
    pub async fn rejoin(&self, primary: &Postgres) {
        self.discard_data();
        let name = primary.copy_to(&self.folder, &self.options).await;
        self.restart().await;
        primary.until_followed(&name, false).await;
    }

    /// Discards this server's data, and restarts it at the same address as a fresh installation on
    /// the first timeline.
    pub async fn restore(&self) {
        self.discard_data();
        self.folder.fill_from_template().await;
        self.restart().await;
    }

    /// Restarts a promoted server as a standby. Its data isn't rewound, so it stays on the timeline
    /// that its promotion created.
    pub async fn demote(&self) {
        self.run("CHECKPOINT").await;
        self.folder.write("data/standby.signal", b"");
        self.restart().await;
    }

    fn discard_data(&self) {
        self.kill();
        std::fs::remove_dir_all(self.folder.path().join("data")).unwrap();
    }

    /// Copies a base backup of this server into `folder`, for a standby that will use `options`.
    /// Returns the standby's name.
    async fn copy_to(&self, folder: &Folder, options: &Options) -> String {
        let name = format!("standby_{}", Uuid::new_v4().simple());

        // In a test network, connect the standby over TCP instead of the Unix socket, so that a
        // partition interrupts replication.
        let host = match &self.options.host {
            Some(host) => host.address.to_string(),
            None => self.folder.path().display().to_string(),
        };
        let source = format!(
            "host={host} port={} user=postgres application_name={name}",
            self.port
        );

        let mut copy = options.command(program("pg_basebackup"));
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
        name
    }

    async fn until_followed(&self, standby: &str, synchronous: bool) {
        let state = if synchronous { "sync" } else { "async" };
        let follows = format!(
            "SELECT FROM pg_stat_replication
                WHERE application_name = '{standby}' AND state = 'streaming' AND sync_state = '{state}'"
        );
        eventually("the standby to follow", || async {
            !self.query(&follows).await.is_empty()
        })
        .await;
    }

    /// Starts `pg_receivewal` to archive this server's WAL. It connects with `name` as its
    /// application name.
    pub async fn archiver(&self, name: &str) -> Daemon {
        let archive = self.folder.path().join(format!("archive_{name}"));
        std::fs::create_dir(&archive).unwrap();
        // The server's user needs permission to remove this folder after the test.
        std::fs::set_permissions(&archive, PermissionsExt::from_mode(0o777)).unwrap();

        let source = format!(
            "--dbname=host={} port={} user=postgres application_name={name}",
            self.folder.path().display(),
            self.port
        );
        let directory = format!("--directory={}", archive.display());
        let arguments = vec![source, directory, "--synchronous".to_owned()];
        let log = archive.with_extension("log");
        let archiver = Daemon::start(program("pg_receivewal"), arguments, log).await;

        self.until_followed(name, false).await;
        archiver
    }

    /// Promotes a standby to primary, and waits until it accepts writes.
    pub async fn promote(&self) {
        // Clear the `synchronous_standby_names` setting inherited from the old primary, because the
        // new primary has no standbys yet.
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

    /// Sets the list of synchronous standbys that each commit must wait for.
    async fn wait_for(&self, standbys: &str) {
        self.run(&format!(
            "ALTER SYSTEM SET synchronous_standby_names = '{standbys}'"
        ))
        .await;
        self.run("SELECT pg_reload_conf()").await;
    }
}
