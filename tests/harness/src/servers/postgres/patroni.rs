//! A real three-node Patroni cluster, with etcd and a load balancer, all on the loopback interface.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::folder::{Folder, program};
use super::query_at;
use crate::processes::daemon::Daemon;
use crate::processes::program::Program;
use crate::processes::tied;
use crate::servers::etcd::{self, Etcd};
use crate::servers::quorum::exchange;
use crate::servers::redis::server::free_port;
use crate::waiting::eventually::within;

/// How long to wait for a node to take on a role. This includes the time for `initdb` and the base
/// backups.
const ROLE_TIMEOUT: Duration = Duration::from_secs(240);

/// A primary, a synchronous standby and an asynchronous standby. All processes are killed on drop.
pub struct Patroni {
    nodes: Vec<Node>,
    haproxy_address: String,
    _haproxy: Daemon,
    _etcd: Etcd,
}

/// A PostgreSQL server, and the Patroni agent that manages it.
pub struct Node {
    /// The address of the PostgreSQL server.
    pub address: String,
    pub agent: Program,
    api_port: u16,
    folder: Folder,
}

impl Patroni {
    pub async fn start() -> Patroni {
        let etcd = etcd::Options::single("").start().await;
        let mut nodes = Vec::new();
        for _ in 0..3 {
            nodes.push(Node::start(&etcd.addresses[0]).await);
        }

        let haproxy_address = format!("127.0.0.1:{}", free_port());
        let file = etcd.folder.path().join("haproxy.cfg");
        std::fs::write(&file, haproxy_config(&haproxy_address, &nodes)).unwrap();
        let arguments = vec!["-db".into(), "-f".into(), file.display().to_string()];
        let log = file.with_extension("log");

        let cluster = Patroni {
            nodes,
            haproxy_address,
            _haproxy: Daemon::start("/usr/sbin/haproxy", arguments, log).await,
            _etcd: etcd,
        };
        cluster.until_healthy().await;
        cluster
    }

    /// Returns the addresses of all servers, separated by commas.
    pub fn hosts(&self) -> String {
        let addresses: Vec<_> = self.nodes.iter().map(|it| it.address.as_str()).collect();
        addresses.join(",")
    }

    /// Returns the address of the load balancer, which routes to the primary.
    pub fn haproxy(&self) -> String {
        self.haproxy_address.clone()
    }

    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// Waits for a node whose role is `primary`, `sync` or `async`, and returns its index.
    pub async fn find(&self, role: &str) -> usize {
        let search = async {
            loop {
                for (index, node) in self.nodes.iter().enumerate() {
                    if node.has_role(role).await {
                        return index;
                    }
                }
                // Wait before polling again.
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        let found = tokio::time::timeout(ROLE_TIMEOUT, search).await;
        found.unwrap_or_else(|_| panic!("no node has the role `{role}`"))
    }

    /// Waits until the cluster has a primary, a synchronous standby and an asynchronous standby.
    pub async fn until_healthy(&self) {
        for role in ["primary", "sync", "async"] {
            self.find(role).await;
        }
    }

    /// Performs a planned switchover to the synchronous standby.
    pub async fn switch_over(&self) {
        let leader = self.node(self.find("primary").await);
        let candidate = self.node(self.find("sync").await);
        let body =
            json!({ "leader": name(leader.api_port), "candidate": name(candidate.api_port) });

        // Ignore the reply. On a slow machine, Patroni may reply before it knows whether the
        // switchover succeeded.
        leader.request("POST /switchover", &body.to_string()).await;
        candidate.until_role("primary").await;
    }

    /// Restarts a node's Patroni agent. The agent then starts or demotes the node's PostgreSQL
    /// server.
    pub async fn revive(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.agent = start_agent(&node.folder).await;
    }
}

impl Node {
    async fn start(etcd: &str) -> Node {
        let folder = Folder::create().await;
        let address = format!("127.0.0.1:{}", free_port());
        let api_port = free_port();

        // Write the configuration as JSON, which is also valid YAML.
        let config = agent_config(&folder, &address, api_port, etcd);
        folder.write("patroni.yml", config.to_string().as_bytes());
        Node {
            address,
            agent: start_agent(&folder).await,
            api_port,
            folder,
        }
    }

    /// Returns a URL for connecting to this server as the `postgres` user.
    pub fn url(&self) -> String {
        format!("postgres://postgres@{}/postgres", self.address)
    }

    /// Kills this node's Patroni agent and its PostgreSQL server.
    pub fn crash(&self) {
        self.agent.kill();
        for process in self.folder.processes() {
            // Ignore an error, which means that the process has already exited.
            let _ = kill_process(process, Signal::KILL);
        }
    }

    pub async fn is_writable(&self) -> bool {
        let rows = query_at(&self.url(), "SELECT WHERE NOT pg_is_in_recovery()").await;
        rows.is_ok_and(|rows| !rows.is_empty())
    }

    pub async fn until_role(&self, role: &str) {
        let what = format!("{} to have the role `{role}`", self.address);
        within(ROLE_TIMEOUT, &what, || self.has_role(role)).await;
    }

    async fn has_role(&self, role: &str) -> bool {
        let reply = self.request(&format!("GET /{role}"), "").await;
        reply.is_some_and(|reply| reply.split(' ').nth(1) == Some("200"))
    }

    async fn request(&self, line: &str, body: &str) -> Option<String> {
        let length = body.len();
        let request = format!("{line} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        exchange(&format!("127.0.0.1:{}", self.api_port), &request).await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("The log of {}:\n{}", self.address, self.folder.read("log"));
        }
    }
}

async fn start_agent(folder: &Folder) -> Program {
    let mut command = tied::tied_as_postgres("patroni");
    command
        .arg("patroni.yml")
        .current_dir(folder.path())
        .env("HOME", folder.path())
        .stdin(Stdio::null())
        .stdout(folder.log("log"))
        .stderr(folder.log("log"));
    Program::spawn(command).await
}

fn name(api_port: u16) -> String {
    format!("node{api_port}")
}

fn agent_config(folder: &Folder, address: &str, api_port: u16, etcd: &str) -> Value {
    let api = format!("127.0.0.1:{api_port}");
    json!({
        "scope": "shop",
        "name": name(api_port),
        "restapi": { "listen": api, "connect_address": api },
        "etcd3": { "hosts": etcd },
        // Turn the watchdog off, because it would reboot the machine when a test kills the agent.
        "watchdog": { "mode": "off" },
        "bootstrap": {
            "initdb": [{ "encoding": "UTF8" }, "no-locale", "no-sync"],
            "dcs": {
                "ttl": 20,
                "loop_wait": 2,
                "retry_timeout": 9,
                "synchronous_mode": true,
                "postgresql": { "use_pg_rewind": true },
            },
        },
        "postgresql": {
            "listen": address,
            "connect_address": address,
            "data_dir": folder.path().join("data"),
            "bin_dir": program("postgres").parent(),
            "authentication": {
                "superuser": { "username": "postgres" },
                "replication": { "username": "replicator" },
            },
            "basebackup": [{ "checkpoint": "fast" }, "no-sync"],
            "pg_hba": ["host all,replication all 127.0.0.1/32 trust"],
            "parameters": {
                "unix_socket_directories": folder.path(),
                "fsync": "off",
                "shared_buffers": "32MB",
                "dynamic_shared_memory_type": "mmap",
            },
        },
    })
}

fn haproxy_config(address: &str, nodes: &[Node]) -> String {
    let server = |node: &Node| {
        let port = node.api_port;
        format!("server {} {} check port {port}", name(port), node.address)
    };
    let servers = nodes.iter().map(server).collect::<Vec<_>>().join("\n");

    format!(
        "global
            maxconn 200
        listen primary
            bind {address}
            timeout connect 4s
            timeout check 5s
            timeout client 30m
            timeout server 30m
            option httpchk GET /primary
            default-server inter 1s fall 3 rise 2 on-marked-down shutdown-sessions
            {servers}\n"
    )
}
