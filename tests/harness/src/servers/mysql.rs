//! A real MariaDB server. To use MySQL instead, set `DISTLOCK_MYSQLD` to the path of its binary.
//! Relative paths are resolved from the repository root.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder, Row};
use rustix::process::geteuid;
use tempfile::TempDir;
use tokio::sync::OnceCell;

use crate::caps::{CappedServer, count_server};
use crate::injection::network::Host;
use crate::processes::daemon::{Daemon, words};
use crate::processes::tied::{finish, on_path};
use crate::servers::folder::{in_memory, kinds};
use crate::servers::redis::server::free_port;
use crate::waiting::admission::admit;
use crate::waiting::eventually::soon;

/// A running server with the database `shop`, on which the user `app` has all privileges.
pub struct Mysql {
    daemon: Daemon,
    address: SocketAddrV4,
    folder: TempDir,
}

impl Mysql {
    /// Starts a server. Its data is in memory if possible, so that no test waits for the disk.
    pub async fn start(flags: &str) -> Mysql {
        Mysql::start_in(in_memory(), None, flags).await
    }

    /// Starts a server on a host in a test network, using the default port.
    pub async fn on(host: &Host, flags: &str) -> Mysql {
        Mysql::start_in(in_memory(), Some(host), flags).await
    }

    pub async fn on_disk() -> Mysql {
        Mysql::start_in(
            tempfile::tempdir().unwrap(),
            None,
            "--innodb-buffer-pool-size=256M",
        )
        .await
    }

    async fn start_in(folder: TempDir, host: Option<&Host>, flags: &str) -> Mysql {
        static TEMPLATE: OnceCell<PathBuf> = OnceCell::const_new();
        admit();
        count_server(CappedServer::Heavy);

        let template = TEMPLATE.get_or_init(template).await;
        let mut copy = Command::new("cp");
        copy.arg("-r").arg(template).arg(folder.path().join("data"));
        finish(copy).await;

        let program = Program::find();
        let (ip, port) = match host {
            Some(host) => (host.address, 3306),
            None => (Ipv4Addr::LOCALHOST, free_port()),
        };
        let line = format!(
            "{} --bind-address={ip} --port={port} --socket={}/socket --skip-name-resolve \
             --performance-schema=0 --default-time-zone=+05:30 {flags}",
            program.flags_in(folder.path()),
            folder.path().display()
        );

        let log = folder.path().join("log");
        let daemon = match host {
            Some(host) => {
                host.daemon(&format!("{} {line}", program.server.display()), log)
                    .await
            }
            None => Daemon::start(program.server, words(&line), log).await,
        };
        let server = Mysql {
            daemon,
            address: SocketAddrV4::new(ip, port),
            folder,
        };

        server.ready().await;
        server.run("CREATE DATABASE shop; CREATE USER app IDENTIFIED BY 'secret'; GRANT ALL ON shop.* TO app").await;
        server
    }

    pub fn address(&self) -> String {
        self.address.to_string()
    }

    pub fn socket(&self) -> String {
        format!("{}/socket", self.folder.path().display())
    }

    pub fn url(&self) -> String {
        self.url_at(&self.address())
    }

    pub fn url_at(&self, address: &str) -> String {
        format!("mysql://app:secret@{address}/shop")
    }

    /// Returns whether the tests run on MariaDB rather than MySQL.
    pub fn is_mariadb() -> bool {
        std::env::var_os("DISTLOCK_MYSQLD").is_none()
    }

    /// Makes this server a replica of `primary`. Both must be freshly started, with `--log-bin` and
    /// distinct `--server-id` values. MySQL must be version 8.4 with GTIDs enabled.
    pub async fn follow(&self, primary: &Mysql) {
        let (ip, port) = (primary.address.ip(), primary.address.port());
        let (reset, follow) = if Mysql::is_mariadb() {
            let follow = format!(
                "CHANGE MASTER TO MASTER_HOST = '{ip}', MASTER_PORT = {port}, \
                 MASTER_USER = 'copier', MASTER_USE_GTID = slave_pos"
            );
            ("RESET MASTER", follow)
        } else {
            let follow = format!(
                "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{ip}', SOURCE_PORT = {port}, \
                 SOURCE_USER = 'copier', SOURCE_AUTO_POSITION = 1"
            );
            ("RESET BINARY LOGS AND GTIDS", follow)
        };

        // Reset the binary logs, so that replication starts from this point. Both servers have
        // already created their database and user, so those statements must not be replicated.
        let grant = "CREATE USER copier; GRANT REPLICATION SLAVE ON *.* TO copier";
        primary.run(&format!("{grant}; {reset}")).await;
        self.run(&format!("{reset}; {follow}; START REPLICA")).await;
    }

    /// Promotes a replica to primary.
    pub async fn promote(&self) {
        self.run("STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = 0")
            .await;
    }

    async fn ready(&self) {
        self.daemon
            .until(async || self.connect().await.is_ok())
            .await;
    }

    /// Kills the server and restarts it with its data intact.
    pub async fn restart(&self) {
        self.daemon.relaunch().await;
        self.ready().await;
    }

    async fn connect(&self) -> mysql_async::Result<Conn> {
        Conn::new(
            OptsBuilder::default()
                .socket(Some(self.socket()))
                .user(Some("root")),
        )
        .await
    }

    /// Runs statements as the superuser. Any locks that they take are held until the returned
    /// session is dropped.
    pub async fn run(&self, sql: &str) -> Conn {
        let mut session = self.connect().await.unwrap();
        soon(sql, session.query_drop(sql)).await.unwrap();
        session
    }

    pub async fn query(&self, sql: &str) -> Vec<Vec<String>> {
        let rows: Vec<Row> = soon(sql, self.connect().await.unwrap().query(sql))
            .await
            .unwrap();
        rows.into_iter()
            .map(|row| {
                row.unwrap()
                    .into_iter()
                    .map(mysql_async::from_value)
                    .collect()
            })
            .collect()
    }

    pub async fn sessions(&self) -> Vec<String> {
        self.query("SELECT id FROM information_schema.processlist WHERE user = 'app'")
            .await
            .concat()
    }

    pub async fn disconnect(&self) {
        let mut session = self.connect().await.unwrap();
        for id in self.sessions().await {
            // Ignore errors, because the session may have closed in the meantime.
            let _ = session.query_drop(format!("KILL {id}")).await;
        }
    }

    /// Lists the holders, waiters and results in the same format as
    /// [`Folder::entries`](crate::servers::folder::Folder::entries).
    pub async fn entries(&self, prefix: &str) -> Vec<(String, &'static str)> {
        let rows = self
            .query(&format!(
                "SELECT name, record FROM shop.distlock_records WHERE prefix = '{prefix}'"
            ))
            .await;
        rows.iter()
            .flat_map(|row| {
                kinds(&row[1])
                    .into_iter()
                    .map(|kind| (row[0].clone(), kind))
            })
            .collect()
    }
}

impl Deref for Mysql {
    type Target = Daemon;

    fn deref(&self) -> &Daemon {
        &self.daemon
    }
}

/// The binaries and flags that differ between MariaDB and MySQL.
struct Program {
    server: PathBuf,
    flags: &'static str,
    installer: PathBuf,
    installer_flags: &'static str,
}

impl Program {
    fn find() -> Program {
        let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
        match std::env::var_os("DISTLOCK_MYSQLD") {
            Some(mysqld) => Program {
                server: root.join(&mysqld),
                flags: "--loose-mysqlx=0",
                installer: root.join(&mysqld),
                installer_flags: "--initialize-insecure",
            },
            None => Program {
                server: on_path("mariadbd").unwrap_or_else(|| "/usr/sbin/mariadbd".into()),
                flags: "--innodb-log-file-size=32M",
                installer: "mariadb-install-db".into(),
                installer_flags: "--auth-root-authentication-method=normal --skip-test-db --skip-name-resolve",
            },
        }
    }

    /// Returns the flags that both the installer and the server need.
    fn flags_in(&self, folder: &Path) -> String {
        let user = if geteuid().is_root() {
            "--user=root"
        } else {
            ""
        };
        let (folder, flags) = (folder.display(), self.flags);
        format!(
            "--no-defaults --datadir={folder}/data --tmpdir={folder} {user} --innodb-use-native-aio=0 {flags}"
        )
    }
}

/// Returns a folder with a freshly initialized data directory. The first test on a machine creates
/// this template, because copying a template is much faster than running the installer.
async fn template() -> PathBuf {
    let program = Program::find();
    let mut version = Command::new(&program.server);
    version.arg("--version");
    let mut hasher = DefaultHasher::new();
    (
        finish(version).await,
        program.flags,
        program.installer_flags,
    )
        .hash(&mut hasher);

    let name = format!(
        "distlock-mysql-{:x}-{}",
        hasher.finish(),
        geteuid().as_raw()
    );
    let template = std::env::temp_dir().join(name);
    if template.exists() {
        return template;
    }

    let folder = tempfile::tempdir().unwrap();
    let mut install = Command::new(&program.installer);
    install.args(words(&program.flags_in(folder.path())));
    install.args(words(program.installer_flags));
    finish(install).await;

    // Remove the file that contains MySQL's server UUID, because each server needs a unique one.
    let _ = std::fs::remove_file(folder.path().join("data/auto.cnf"));
    // Ignore errors, because the rename fails if another process has already created the template.
    let _ = std::fs::rename(folder.path().join("data"), &template);
    template
}
