//! A pgbouncer in front of a server. It uses transaction pooling by default.

use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use tokio_postgres::Config;

use super::Postgres;
use super::sql::query;
use crate::processes::tied;
use crate::servers::redis::server::free_port;
use crate::waiting::eventually::SOON;

pub struct Pooler {
    port: u16,
    process: Child,
}

impl Pooler {
    pub async fn start(server: &Postgres) -> Pooler {
        Pooler::via(server, &server.address()).await
    }

    /// Starts a pgbouncer that connects to the server through `address`, which may belong to a
    /// proxy.
    pub async fn via(server: &Postgres, address: &str) -> Pooler {
        Pooler::with_settings(server, address, "").await
    }

    /// Starts a pgbouncer in session mode. It serves up to `sessions` clients at a time, and queues
    /// the rest.
    pub async fn of_sessions(server: &Postgres, sessions: usize) -> Pooler {
        let settings = format!("pool_mode = session\ndefault_pool_size = {sessions}");
        Pooler::with_settings(server, &server.address(), &settings).await
    }

    /// Starts a pgbouncer with `overrides` at the end of its configuration.
    async fn with_settings(server: &Postgres, address: &str, overrides: &str) -> Pooler {
        for _ in 0..5 {
            let port = free_port();
            let mut pooler = Pooler {
                port,
                process: launch(server, address, port, overrides).await,
            };
            if pooler.wait_until_ready().await {
                return pooler;
            }
        }
        panic!(
            "pgbouncer ended at once, five times: {}",
            server.folder.read("pgbouncer.log")
        );
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    async fn wait_until_ready(&mut self) -> bool {
        let mut config = Config::new();
        config
            .host("127.0.0.1")
            .port(self.port)
            .user("postgres")
            .dbname("postgres");
        let begin = Instant::now();
        while query(config.clone(), "SELECT 1", Duration::from_secs(1))
            .await
            .is_err()
        {
            if self.process.try_wait().unwrap().is_some() {
                return false;
            }
            assert!(
                begin.elapsed() < SOON,
                "no answer from pgbouncer on port {}",
                self.port
            );
            // Wait before polling again.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        true
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        tied::end(&mut self.process);
    }
}

async fn launch(server: &Postgres, address: &str, port: u16, overrides: &str) -> Child {
    let folder = server.folder.path();
    // Close idle connections quickly. Each test uses its own database, so later tests can't reuse
    // them.
    let settings = format!(
        "[databases]
* = host=127.0.0.1 port={}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = {}
pool_mode = transaction
max_client_conn = 1000
server_idle_timeout = 3
{overrides}
",
        address.rsplit_once(':').unwrap().1,
        folder.join("users").display()
    );
    server.folder.write("pgbouncer.ini", settings.as_bytes());
    server.folder.write("users", b"\"postgres\" \"\"\n");
    let mut command = tied::tied_as_postgres(
        tied::on_path("pgbouncer").unwrap_or_else(|| "/usr/sbin/pgbouncer".into()),
    );
    command
        .arg(folder.join("pgbouncer.ini"))
        .current_dir(folder);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(server.folder.log("pgbouncer.log"));
    tied::spawn(command).await
}
