//! Real PostgreSQL servers on free loopback ports, or on a [`Host`].
//!
//! Most tests use their own [`Database`] on a shared server. A test that injects server faults
//! starts its own [`Postgres`].

mod database;
mod faults;
mod folder;
mod patroni;
mod pooler;
mod replication;
mod sql;

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub use database::Database;
pub use patroni::{Node, Patroni};
pub use pooler::Pooler;
pub use sql::{Rows, Session, query_at};

use crate::caps::{CappedServer, count_server};
use crate::injection::faketime::FakeClock;
use crate::injection::network::{Host, SUBNET};
use crate::processes::tied;
use crate::servers::redis::server::free_port;
use crate::waiting::admission::admit;
use crate::waiting::eventually::SOON;
use folder::{Folder, program};

const SETTINGS: [[&str; 2]; 6] = [
    ["listen_addresses", "127.0.0.1"],
    // Turning off fsync is safe here, because data would only be lost if the whole machine crashed.
    ["fsync", "off"],
    ["max_connections", "500"],
    ["shared_buffers", "32MB"],
    // Use `mmap`, because POSIX shared memory would be left behind when a server is killed.
    ["dynamic_shared_memory_type", "mmap"],
    ["max_wal_senders", "5"],
];

/// A running server. All its processes are killed on drop, even if they are frozen.
pub struct Postgres {
    port: u16,
    options: Options,
    clock: Option<FakeClock>,
    /// The postmaster process, or `None` after [`Self::kill`].
    process: Mutex<Option<Child>>,
    folder: Folder,
}

/// The options for starting a server.
#[derive(Clone, Default)]
pub struct Options {
    settings: Vec<[String; 2]>,
    password: Option<String>,
    method: Option<String>,
    /// A certificate and its key.
    tls: Option<[Vec<u8>; 2]>,
    has_own_clock: bool,
    host: Option<Host>,
}

impl Options {
    /// Adds a setting, as in `postgresql.conf`.
    pub fn setting(mut self, name: &str, value: &str) -> Self {
        self.settings.push([name.to_owned(), value.to_owned()]);
        self
    }

    /// Sets a password for the `postgres` user, and requires it for TCP connections.
    pub fn password(mut self, password: &str) -> Self {
        self.password = Some(password.to_owned());
        self
    }

    /// Sets how the server checks the password, as in `pg_hba.conf`. The default is SCRAM.
    pub fn method(mut self, method: &str) -> Self {
        self.method = Some(method.to_owned());
        self
    }

    /// Accepts only encrypted connections. The certificate and key must be in PEM format.
    pub fn tls(mut self, certificate: &[u8], key: &[u8]) -> Self {
        self.tls = Some([certificate.to_owned(), key.to_owned()]);
        self.setting("ssl", "on")
    }

    /// Gives the server a fake clock, which the test can set through [`Postgres::clock`].
    pub fn own_clock(mut self) -> Self {
        self.has_own_clock = true;
        self
    }

    /// Runs the server on a host in a test network, using the default port.
    pub fn on(mut self, host: &Host) -> Self {
        self.host = Some(host.clone());
        self.setting("listen_addresses", &host.address.to_string())
    }

    /// Starts a server with these options.
    pub async fn start(self) -> Postgres {
        admit();
        count_server(CappedServer::Postgres);

        let folder = Folder::create().await;
        folder.fill_from_template().await;
        let password = self.password.clone();
        let server = self.start_in(folder).await;
        if let Some(password) = password {
            server
                .run(&format!("ALTER ROLE postgres PASSWORD '{password}'"))
                .await;
        }
        server
    }

    /// Starts a server that uses the existing data in `folder`.
    async fn start_in(self, folder: Folder) -> Postgres {
        folder.write("pg_hba.conf", self.hba_conf().as_bytes());
        for (name, text) in ["server.crt", "server.key"]
            .iter()
            .zip(self.tls.iter().flatten())
        {
            folder.write(&format!("data/{name}"), text);
        }
        let clock = self.has_own_clock.then(FakeClock::signal_safe);
        let mut server = Postgres {
            port: 0,
            options: self,
            clock,
            process: Mutex::default(),
            folder,
        };
        // Retry with a new port, because another process may bind the port before the server does.
        // If five attempts fail in a row, something else must be wrong.
        for _ in 0..5 {
            server.port = server
                .options
                .host
                .as_ref()
                .map_or_else(free_port, |_| 5432);
            if server.launch().await {
                return server;
            }
            eprintln!(
                "postgres ended at once on port {}: {}",
                server.port,
                server.log()
            );
        }
        panic!("postgres ended at once, five times; its log is above");
    }

    /// Returns the contents of `pg_hba.conf`. The harness can always connect through the Unix
    /// socket.
    fn hba_conf(&self) -> String {
        let kind = if self.tls.is_some() {
            "hostssl"
        } else {
            "host"
        };
        let method = if self.password.is_some() {
            self.method.as_deref().unwrap_or("scram-sha-256")
        } else {
            "trust"
        };
        format!(
            "local all,replication all trust\n\
             {kind} all all 127.0.0.1/32 {method}\n\
             {kind} all,replication all {SUBNET} {method}\n"
        )
    }

    /// Returns a command that runs a program as the server's user, on the server's host.
    fn command(&self, program: impl AsRef<Path>) -> Command {
        let command = tied::tied_as_postgres(program);
        match &self.host {
            Some(host) => host.enter(&command),
            None => command,
        }
    }
}

impl Postgres {
    /// Starts a default server, with no password and no fsync.
    pub async fn start() -> Self {
        Self::options().start().await
    }

    /// Returns the default options.
    pub fn options() -> Options {
        Options::default()
    }

    /// Returns the server's address as `ip:port`, for use in proxies and URLs.
    pub fn address(&self) -> String {
        let host = self.options.host.as_ref();
        let ip = host.map_or(Ipv4Addr::LOCALHOST, |host| host.address);
        format!("{ip}:{}", self.port)
    }

    /// Returns a URL for connecting to the `postgres` database as the `postgres` user.
    pub fn url(&self) -> String {
        self.url_at(&self.address())
    }

    /// Like [`Self::url`], but uses another address, such as that of a proxy.
    pub fn url_at(&self, address: &str) -> String {
        let password = self
            .options
            .password
            .as_ref()
            .map_or_default(|password| format!(":{password}"));
        format!("postgres://postgres{password}@{address}/postgres")
    }

    /// Returns the server's wall clock, if it was started with [`Options::own_clock`].
    pub fn clock(&self) -> Option<&FakeClock> {
        self.clock.as_ref()
    }

    /// Returns the server's log, for use in failure messages.
    pub fn log(&self) -> String {
        self.folder.read("log")
    }

    /// Starts the server and waits until it responds. Returns `false` if it exits instead.
    async fn launch(&self) -> bool {
        let folder = self.folder.path();
        // Use `env`, so that the fake clock applies only to the server and not to `setpriv`.
        let mut command = self.options.command("/usr/bin/env");
        let clock = self.clock.iter().flat_map(FakeClock::environment);
        command.args(clock.map(|(name, value)| format!("{name}={value}")));
        command
            .arg(program("postgres"))
            .arg("-D")
            .arg(folder.join("data"));
        command
            .args(["-p", &self.port.to_string(), "-k"])
            .arg(folder);
        command
            .arg("-c")
            .arg(format!("hba_file={}", folder.join("pg_hba.conf").display()));
        let settings = SETTINGS
            .iter()
            .map(|[name, value]| format!("{name}={value}"));
        let settings = settings.chain(
            self.options
                .settings
                .iter()
                .map(|[name, value]| format!("{name}={value}")),
        );
        command.args(settings.flat_map(|setting| ["-c".to_owned(), setting]));
        command
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(self.folder.log("log"));
        let process = tied::spawn(command).await;
        *self.process.lock().unwrap() = Some(process);
        self.wait_until_ready().await
    }

    async fn wait_until_ready(&self) -> bool {
        let begin = Instant::now();
        while !self.answers().await {
            let has_ended = self
                .process
                .lock()
                .unwrap()
                .as_mut()
                .is_none_or(|it| it.try_wait().unwrap().is_some());
            if has_ended {
                return false;
            }
            assert!(
                begin.elapsed() < SOON,
                "no answer from postgres on port {}: {}",
                self.port,
                self.log()
            );
            // Wait before polling again.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        true
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // Only the postmaster is killed here. Dropping the folder kills the server's other
        // processes.
        if let Some(process) = self.process.get_mut().unwrap() {
            tied::end(process);
        }
    }
}
