//! A real etcd cluster. Set `DISTLOCK_ETCD` to use a different binary from the one on the PATH.

use std::ops::Deref;
use std::process::Command;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::caps::{CappedServer, count_server};
use crate::injection::proxy::Proxy;
use crate::processes::daemon::{Daemon, words};
use crate::processes::tied;
use crate::servers::quorum::{Quorum, exchange};
use crate::servers::redis::server::free_port;
use crate::waiting::admission::admit;
use crate::waiting::eventually::soon;

pub struct Etcd {
    quorum: Quorum,
    /// The proxies that own the listening sockets. The proxies in `quorum.links` receive their
    /// connections through these sockets, so this field keeps the sockets open.
    _listeners: Vec<Proxy>,
}

pub struct Lease {
    pub id: String,
    /// The time until the lease expires.
    pub ttl: Duration,
    pub keys: Vec<String>,
}

#[derive(Clone)]
pub struct Options {
    pub members: usize,
    /// Whether the members talk to each other through proxies, so that a test can isolate a member.
    pub has_links: bool,
    /// The election timeout in milliseconds. If it is too short, a slow machine causes unwanted
    /// elections.
    pub election_timeout: u32,
    /// Whether writes are synced to disk. Turning this off keeps a busy disk from stalling tests,
    /// and only risks data loss if the machine crashes.
    pub is_durable: bool,
    /// Extra command-line flags. `{client}` is replaced with the member's plain HTTP URL.
    pub flags: String,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            members: 3,
            has_links: false,
            election_timeout: 1_000,
            is_durable: false,
            flags: String::new(),
        }
    }
}

impl Options {
    pub fn single(flags: &str) -> Options {
        Options {
            members: 1,
            flags: flags.to_owned(),
            ..Options::default()
        }
    }

    pub async fn start(self) -> Etcd {
        admit();
        count_server(CappedServer::Heavy);

        let (folder, address) = (tempfile::tempdir().unwrap(), |_| {
            format!("127.0.0.1:{}", free_port())
        });
        let [addresses, peers]: [Vec<_>; 2] =
            [(); 2].map(|()| (0..self.members).map(address).collect());
        let mut listeners = Vec::new();
        for peer in peers.iter().filter(|_| self.has_links) {
            listeners.push(Proxy::start_before(peer.clone(), free_port()).await);
        }
        let announced = if self.has_links {
            listeners.iter().map(Proxy::address).collect()
        } else {
            peers.clone()
        };
        // Give each pair of members its own proxy. The proxy can recognize the sender, because each
        // member includes its own address in requests to its peers.
        let pairs =
            (0..listeners.len()).flat_map(|to| (0..self.members).map(move |from| [from, to]));
        let links = pairs
            .filter(|[from, to]| from != to)
            .map(|[from, to]| ([from, to], listeners[to].split(&announced[from])));
        let links = links.collect();
        let cluster: Vec<_> = announced
            .iter()
            .enumerate()
            .map(|(index, peer)| format!("m{index}=http://{peer}"))
            .collect();
        let mut members = Vec::new();
        for (index, client) in addresses.iter().enumerate() {
            let (data, election) = (
                folder.path().join(format!("m{index}")),
                self.election_timeout,
            );
            let line = format!(
                "--name m{index} --data-dir {} --listen-client-urls http://{client} --advertise-client-urls http://{client} \
                 --listen-peer-urls http://{} --initial-advertise-peer-urls http://{} --initial-cluster {} --pre-vote \
                 --election-timeout {election} --heartbeat-interval {} --unsafe-no-fsync={} {}",
                data.display(),
                peers[index],
                announced[index],
                cluster.join(","),
                election / 10,
                !self.is_durable,
                self.flags.replace("{client}", &format!("http://{client}")),
            );
            let program = std::env::var("DISTLOCK_ETCD").unwrap_or_else(|_| "etcd".to_owned());
            members.push(Daemon::start(program, words(&line), data.with_extension("log")).await);
        }
        let quorum = Quorum {
            members,
            addresses,
            links,
            status: (STATUS, leads),
            folder,
        };
        quorum.ready().await;
        Etcd {
            quorum,
            _listeners: listeners,
        }
    }
}

const STATUS: &str = "POST /v3/maintenance/status HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}";

fn leads(answer: &str) -> Option<bool> {
    let status = body(answer)?;
    status
        .get("leader")
        .map(|leader| *leader == status["header"]["member_id"])
}

fn body(answer: &str) -> Option<Value> {
    serde_json::from_str(
        answer
            .split_once("\r\n\r\n")
            .filter(|(head, _)| head.contains(" 200 "))?
            .1,
    )
    .ok()
}

impl Etcd {
    pub fn url(&self) -> String {
        format!("etcd://{}", self.addresses.join(","))
    }

    /// Sends a request to the JSON gateway, retrying until a member replies.
    pub async fn post(&self, path: &str, request: &Value) -> Value {
        let request = request.to_string();
        let request = format!(
            "POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{request}",
            request.len()
        );
        let answered = async {
            loop {
                let address = fastrand::choice(&self.addresses).unwrap();
                if let Some(answer) = exchange(address, &request)
                    .await
                    .and_then(|answer| body(&answer))
                {
                    return answer;
                }
                // Wait before trying another member.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        soon(&format!("an answer of etcd to {request}"), answered).await
    }

    /// Returns the keys that start with `prefix`, along with their values.
    pub async fn list(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        let end = [prefix.as_bytes(), &[0xff]].concat();
        let answer = self
            .post(
                "kv/range",
                &json!({ "key": encode(prefix), "range_end": encode(end) }),
            )
            .await;
        let found = answer["kvs"].as_array().into_iter().flatten();
        found
            .map(|found| {
                (
                    String::from_utf8(decode(&found["key"])).unwrap(),
                    decode(&found["value"]),
                )
            })
            .collect()
    }

    /// Returns all leases, with the same information as `etcdctl lease list` and
    /// `etcdctl lease timetolive --keys`.
    pub async fn leases(&self) -> Vec<Lease> {
        let (list, mut leases) = (self.post("lease/leases", &json!({})).await, Vec::new());
        for listed in list["leases"].as_array().into_iter().flatten() {
            let request = json!({ "ID": listed["ID"], "keys": true });
            let lease = self.post("lease/timetolive", &request).await;
            // etcd reports a ttl of -1 for a lease that has just expired. We treat that as zero.
            let seconds = lease["TTL"].as_str().and_then(|ttl| ttl.parse().ok());
            let keys = lease["keys"].as_array().into_iter().flatten();
            leases.push(Lease {
                id: listed["ID"].as_str().unwrap().to_owned(),
                ttl: Duration::from_secs(seconds.unwrap_or(0)),
                keys: keys
                    .map(|key| String::from_utf8(decode(key)).unwrap())
                    .collect(),
            });
        }
        leases
    }

    /// Returns the total number of watchers on all members.
    pub async fn watchers(&self) -> u64 {
        let metrics = self.ask_all("GET /metrics HTTP/1.0\r\n\r\n").await;
        let counts: Vec<u64> = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total "))
            .map(|count| count.parse().unwrap())
            .collect();
        assert_eq!(counts.len(), self.addresses.len(), "a metric is missing");
        counts.iter().sum()
    }

    pub async fn put(&self, key: &str, value: &str) {
        self.post(
            "kv/put",
            &json!({ "key": encode(key), "value": encode(value) }),
        )
        .await;
    }

    pub async fn delete(&self, key: &str) {
        self.post("kv/deleterange", &json!({ "key": encode(key) }))
            .await;
    }

    pub fn etcdctl(&self, line: &str) -> Command {
        let mut command = tied::tied("etcdctl");
        command
            .args([
                "--endpoints",
                &self.addresses.join(","),
                "--command-timeout=60s",
                "--dial-timeout=60s",
            ])
            .args(words(line));
        command
    }
}

impl Deref for Etcd {
    type Target = Quorum;

    fn deref(&self) -> &Quorum {
        &self.quorum
    }
}

pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

pub fn decode(text: &Value) -> Vec<u8> {
    BASE64_STANDARD
        .decode(text.as_str().unwrap_or_default())
        .unwrap()
}
