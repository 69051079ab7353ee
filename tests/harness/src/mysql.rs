//! A real MariaDB. With `DISTLOCK_MYSQLD`, it is the MySQL at that path.

use std::ops::Deref;
use std::process::{Command, Stdio};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder, Row};
use tempfile::TempDir;

use crate::daemon::{Daemon, words};
use crate::eventually::soon;
use crate::folder::{in_memory, kinds};
use crate::server::free_port;

/// It has the database `shop`, and the user `app` with all rights there.
pub struct Mysql {
    daemon: Daemon,
    port: u16,
    folder: TempDir,
}

impl Mysql {
    /// Its data are in memory where that is possible, so that no test waits for the disk.
    pub async fn start(flags: &str) -> Mysql {
        Mysql::start_in(in_memory(), flags).await
    }

    pub async fn on_disk() -> Mysql {
        Mysql::start_in(
            tempfile::tempdir().unwrap(),
            "--innodb-buffer-pool-size=256M",
        )
        .await
    }

    async fn start_in(folder: TempDir, flags: &str) -> Mysql {
        let (path, port) = (folder.path().display(), free_port());
        let user = if rustix::process::geteuid().is_root() {
            "--user=root"
        } else {
            ""
        };
        let common = format!(
            "--no-defaults --datadir={path}/data --tmpdir={path} {user} --innodb-use-native-aio=0"
        );
        let (program, installer, install, own) = match std::env::var("DISTLOCK_MYSQLD") {
            Ok(mysqld) => (
                mysqld.clone(),
                mysqld,
                "--initialize-insecure",
                "--mysqlx=0",
            ),
            Err(_) => (
                ["/usr/sbin/mariadbd", "mariadbd"]
                    .into_iter()
                    .find(|name| runs(name))
                    .unwrap()
                    .to_owned(),
                "mariadb-install-db".to_owned(),
                "--auth-root-authentication-method=normal --skip-test-db --skip-name-resolve --innodb-log-file-size=32M",
                "--innodb-log-file-size=32M",
            ),
        };
        let mut command = Command::new(&installer);
        command
            .args(words(&format!("{common} {install}")))
            .stdin(Stdio::null());
        let output = tokio::task::spawn_blocking(move || command.output())
            .await
            .unwrap();
        let output = output.unwrap_or_else(|error| {
            panic!("`{installer}` can't be started: {error}; check DISTLOCK_MYSQLD")
        });
        assert!(output.status.success(), "{output:?}");
        let line = format!(
            "{common} {own} --bind-address=127.0.0.1 --port={port} --socket={path}/socket --skip-name-resolve \
             --performance-schema=0 --default-time-zone=+05:30 {flags}"
        );
        let daemon = Daemon::start(program, words(&line), folder.path().join("log")).await;
        let server = Mysql {
            daemon,
            port,
            folder,
        };
        server.ready().await;
        server.run("CREATE DATABASE shop; CREATE USER app IDENTIFIED BY 'secret'; GRANT ALL ON shop.* TO app").await;
        server
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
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

    async fn ready(&self) {
        self.daemon
            .until(async || self.connect().await.is_ok())
            .await;
    }

    /// Kills the server, and starts it with its data.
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

    /// Runs statements as the superuser. Its locks last until the session is dropped.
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
            // The session may have ended meanwhile.
            let _ = session.query_drop(format!("KILL {id}")).await;
        }
    }

    /// The same as [`Folder::entries`](crate::folder::Folder::entries).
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

fn runs(program: &str) -> bool {
    Command::new(program).arg("--version").output().is_ok()
}
