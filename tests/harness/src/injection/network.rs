//! Hosts in network namespaces, connected by a switch that can drop their packets.
//!
//! A proxy or a paused process can't simulate packet loss, because the kernel still acknowledges
//! every packet. Here the packets really disappear.
//!
//! The switch is a bridge in its own namespace, which also holds the nftables rules. Nothing is
//! connected to the machine's real network, so its routes and firewall aren't touched. The
//! namespaces are anonymous, and disappear when their last process exits.

use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use rustix::process::geteuid;

use crate::machine::skip;
use crate::processes::daemon::{Daemon, words};
use crate::processes::tied;
use crate::waiting::admission::admit;

/// The subnet that all hosts are in. Each [`Network`] is isolated from the others, so they can all
/// use the same subnet.
pub const SUBNET: &str = "192.0.2.0/24";

/// A switch and its hosts. Each injected fault is active as soon as the method that injects it
/// returns, and lasts until [`heal`](Self::heal) is called.
pub struct Network {
    switch: Namespace,
    hosts: AtomicU8,
}

/// A machine on a [`Network`].
#[derive(Clone)]
pub struct Host {
    pub address: Ipv4Addr,
    /// The name of the host's interface on the switch.
    port: String,
    namespace: Arc<Namespace>,
}

/// A network namespace. A helper process keeps the namespace alive until that process's standard
/// input is closed.
struct Namespace {
    keeper: Child,
}

impl Network {
    /// Creates an empty network. This requires root privileges and support for network namespaces.
    /// If either is missing, reports the test as skipped and returns `None`.
    pub async fn create() -> Option<Network> {
        admit();

        if !geteuid().is_root() {
            skip("dropping packets in network namespaces needs root");
            return None;
        }
        let Some(switch) = Namespace::create() else {
            skip("this machine doesn't allow network namespaces");
            return None;
        };

        switch.run("ip link add switch up type bridge").await;
        switch.run("nft add table bridge faults").await;
        switch
            .run("nft add chain bridge faults drops { type filter hook forward priority 0 ; }")
            .await;
        Some(Network {
            switch,
            hosts: AtomicU8::new(0),
        })
    }

    pub async fn add_host(&self) -> Host {
        let number = self.hosts.fetch_add(1, Ordering::Relaxed) + 1;
        let address = Ipv4Addr::new(192, 0, 2, number);
        let port = format!("host{number}");
        let namespace = Namespace::create().expect("the switch got a namespace");

        let keeper = namespace.keeper.id();
        let cable =
            format!("ip link add {port} up master switch type veth peer eth0 netns {keeper}");
        self.switch.run(&cable).await;

        namespace
            .run(&format!("ip address add {address}/24 dev eth0"))
            .await;
        namespace.run("ip link set eth0 up").await;
        namespace.run("ip link set lo up").await;
        Host {
            address,
            port,
            namespace: Arc::new(namespace),
        }
    }

    /// Silently drops all packets between `side` and the other hosts. The hosts in `side` can still
    /// reach each other.
    ///
    /// To simulate a host that disappears without warning, isolate it and then kill its processes.
    /// Its peers then never learn that its connections were closed.
    pub async fn isolate(&self, side: &[&Host]) {
        let ports: Vec<_> = side.iter().map(|host| host.port.as_str()).collect();
        let ports = ports.join(" , ");
        self.drop_packets(&[
            format!("iifname {{ {ports} }} oifname != {{ {ports} }}"),
            format!("oifname {{ {ports} }} iifname != {{ {ports} }}"),
        ])
        .await;
    }

    /// Drops all packets sent to `host`. Its outgoing packets still arrive.
    pub async fn cut_incoming(&self, host: &Host) {
        self.drop_packets(&[format!("oifname {}", host.port)]).await;
    }

    /// Drops all packets on `client`'s open connections, like a firewall that has lost its state.
    /// New connections still work.
    pub async fn forget_connections(&self, client: &Host) {
        // Each line of `ss` output contains two queue lengths, the local address and the peer's
        // address.
        let connections = client.run("ss --no-header -tn state established").await;
        let local_ports: Vec<_> = connections
            .lines()
            .filter_map(|line| Some(line.split_whitespace().nth(2)?.rsplit_once(':')?.1))
            .collect();
        assert!(!local_ports.is_empty(), "the host has no connections");

        let (port, local_ports) = (&client.port, local_ports.join(" , "));
        self.drop_packets(&[
            format!("iifname {port} tcp sport {{ {local_ports} }}"),
            format!("oifname {port} tcp dport {{ {local_ports} }}"),
        ])
        .await;
    }

    /// Clears all faults.
    pub async fn heal(&self) {
        self.switch.run("nft flush chain bridge faults drops").await;
    }

    /// Adds a drop rule for each condition, in one transaction. ARP is still allowed, because
    /// senders would otherwise get a "no route to host" error instead of a timeout.
    async fn drop_packets(&self, conditions: &[String]) {
        let rule =
            |condition| format!("add rule bridge faults drops ether type ip {condition} drop");
        let rules: Vec<_> = conditions.iter().map(rule).collect();
        self.switch.run(&format!("nft {}", rules.join(" ; "))).await;
    }
}

impl Host {
    /// Returns a new command that runs `command` on this host. Only the program and its arguments
    /// are copied, so set the environment and stdio on the returned command.
    pub fn enter(&self, command: &Command) -> Command {
        let mut entered = self.namespace.nsenter();
        entered.arg(command.get_program()).args(command.get_args());
        entered
    }

    /// Runs a command line and returns its output. Quoting isn't supported. Panics if the command
    /// fails.
    pub async fn run(&self, line: &str) -> String {
        self.namespace.run(line).await
    }

    /// Starts a server from a command line. Quoting isn't supported.
    pub async fn daemon(&self, line: &str, log: PathBuf) -> Daemon {
        let arguments = format!("{} {line}", self.namespace.nsenter_arguments());
        Daemon::start("nsenter", words(&arguments), log).await
    }
}

impl Namespace {
    fn create() -> Option<Namespace> {
        let keeper = Command::new("unshare")
            .args(["--net", "sh", "-c", "echo && exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut namespace = Namespace {
            keeper: keeper.ok()?,
        };

        // Wait for the helper process to print a line. Until it does, it may not have entered the
        // new namespace yet.
        let output = namespace.keeper.stdout.take()?;
        BufReader::new(output).lines().next()?.ok()?;
        Some(namespace)
    }

    async fn run(&self, line: &str) -> String {
        let mut command = self.nsenter();
        command.args(words(line));
        tied::finish(command).await
    }

    fn nsenter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(words(&self.nsenter_arguments()));
        command
    }

    fn nsenter_arguments(&self) -> String {
        format!("--target {} --net --", self.keeper.id())
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        tied::end(&mut self.keeper);
    }
}
