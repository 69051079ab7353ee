//! Runs a real ZooKeeper ensemble, using the JAR files from Debian's packages.

use std::fmt::Write;
use std::fs;
use std::ops::Deref;
use std::time::Duration;

use tokio::sync::Mutex;
pub use zookeeper_client as client;
use zookeeper_client::{Client, Error, Stat};

use crate::caps::{CappedServer, count_server};
use crate::injection::proxy::Proxy;
use crate::processes::daemon::{Daemon, words};
use crate::runtime::on_runtime;
use crate::servers::quorum::Quorum;
use crate::servers::redis::server::free_port;
use crate::waiting::admission::heavy_start;
use crate::waiting::eventually::soon;

/// These flags make a short-lived JVM start quickly and use little memory.
pub const JAVA: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xmx512m";

pub struct ZooKeeper {
    quorum: Quorum,
    client: Mutex<Option<Client>>,
}

#[derive(Clone)]
pub struct Options {
    pub members: usize,
    /// Whether the members talk to each other through proxies, so that a test can isolate a member.
    /// An isolated member's election traffic still gets through.
    pub has_links: bool,
    /// Extra configuration lines, which override the defaults.
    pub config: String,
    /// Extra JVM flags.
    pub flags: String,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            members: 3,
            has_links: false,
            config: String::new(),
            flags: String::new(),
        }
    }
}

impl Options {
    pub fn single(config: &str) -> Options {
        Options {
            members: 1,
            config: config.to_owned(),
            ..Options::default()
        }
    }

    pub async fn start(self) -> ZooKeeper {
        let _turn = heavy_start().await;
        count_server(CappedServer::Heavy);
        let folder = tempfile::tempdir().unwrap();
        let ports: Vec<[u16; 3]> = (0..self.members)
            .map(|_| [(); 3].map(|()| free_port()))
            .collect();
        let (mut members, mut links) = (Vec::new(), Vec::new());
        for (index, [client, ..]) in ports.iter().enumerate() {
            let data = folder.path().join(format!("m{index}"));
            fs::create_dir(&data).unwrap();
            fs::write(data.join("myid"), (index + 1).to_string()).unwrap();
            let mut config = format!(
                "dataDir={}\nclientPort={client}\nclientPortAddress=127.0.0.1\ntickTime=2000\ninitLimit=30\nsyncLimit=5\nmaxClientCnxns=0\n\
                 admin.enableServer=false\npreAllocSize=1024\nforceSync=no\n{}\n",
                data.display(),
                self.config
            );
            for (other, [_, quorum, election]) in
                ports.iter().enumerate().filter(|_| self.members > 1)
            {
                let mut address = format!("127.0.0.1:{quorum}");
                if self.has_links && other != index {
                    let link = Proxy::start_before(address, free_port()).await;
                    address = link.address();
                    links.push(([index, other], link));
                }
                writeln!(config, "server.{}={address}:{election}", other + 1).unwrap();
            }
            let file = data.with_extension("cfg");
            fs::write(&file, config).unwrap();
            let line = format!(
                "{JAVA} {} -cp {} org.apache.zookeeper.server.quorum.QuorumPeerMain {}",
                self.flags,
                class_path(&[
                    "netty-codec",
                    "netty-resolver",
                    "netty-transport-native-unix-common"
                ]),
                file.display()
            );
            members.push(Daemon::start("java", words(&line), data.with_extension("log")).await);
        }
        let addresses = ports
            .iter()
            .map(|[client, ..]| format!("127.0.0.1:{client}"))
            .collect();
        let leads = |answer: &str| {
            answer
                .contains("Mode: ")
                .then(|| !answer.contains("Mode: follower"))
        };
        let quorum = Quorum {
            members,
            addresses,
            links,
            status: ("srvr", leads),
            folder,
        };
        quorum.ready().await;
        ZooKeeper {
            quorum,
            client: Mutex::default(),
        }
    }
}

/// Returns a class path with ZooKeeper's jar and `jars`.
pub fn class_path(jars: &[&str]) -> String {
    let jars: Vec<_> = ["zookeeper", "slf4j-simple"]
        .iter()
        .chain(jars)
        .map(|jar| format!("/usr/share/java/{jar}.jar"))
        .collect();
    jars.join(":")
}

impl ZooKeeper {
    pub fn url(&self) -> String {
        format!("zookeeper://{}", self.addresses.join(","))
    }

    /// Returns a client that has just caught up with the leader.
    pub async fn client(&self) -> Client {
        let mut cached = self.client.lock().await;
        let synced = async {
            loop {
                if let Some(client) = cached.take()
                    && tokio::time::timeout(Duration::from_secs(5), client.sync("/")).await
                        == Ok(Ok(()))
                {
                    return cached.insert(client).clone();
                }
                let (hosts, connector) = (
                    self.addresses.join(","),
                    Client::connector().with_session_timeout(Duration::from_secs(40)),
                );
                *cached = on_runtime(async move { connector.connect(&hosts).await.ok() }).await;
            }
        };
        soon("a session", synced).await
    }

    /// Returns all leaf znodes under `path`, with their data.
    pub async fn list(&self, path: &str) -> Vec<(String, Vec<u8>, Stat)> {
        loop {
            if let Ok(found) = leaves(&self.client().await, path).await {
                return found;
            }
        }
    }
}

async fn leaves(client: &Client, root: &str) -> Result<Vec<(String, Vec<u8>, Stat)>, Error> {
    let (mut level, mut found) = (vec![root.to_owned()], Vec::new());
    while !level.is_empty() {
        let paths = std::mem::take(&mut level);
        // The client sends each request immediately, so they all run concurrently.
        let requests: Vec<_> = paths
            .iter()
            .map(|path| (path, client.get_data(path), client.list_children(path)))
            .collect();
        for (path, data, children) in requests {
            match (data.await, children.await) {
                (Ok((data, stat)), Ok(children)) if children.is_empty() => {
                    found.push((path.clone(), data, stat));
                }
                (Ok(_), Ok(children)) => {
                    level.extend(children.iter().map(|child| format!("{path}/{child}")));
                }
                (Err(Error::NoNode), _) | (_, Err(Error::NoNode)) => {}
                (Err(error), _) | (_, Err(error)) => return Err(error),
            }
        }
    }
    Ok(found)
}

impl Deref for ZooKeeper {
    type Target = Quorum;

    fn deref(&self) -> &Quorum {
        &self.quorum
    }
}
