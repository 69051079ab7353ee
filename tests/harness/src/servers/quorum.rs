//! A group of servers that elect a leader, such as an etcd cluster or a ZooKeeper ensemble.

use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::injection::proxy::Proxy;
use crate::processes::daemon::Daemon;

pub struct Quorum {
    pub members: Vec<Daemon>,
    /// The client address of each member.
    pub addresses: Vec<String>,
    /// The proxies between each pair of members. Empty unless the servers were started with the
    /// `has_links` option.
    pub(crate) links: Vec<([usize; 2], Proxy)>,
    /// A plain-text status request, and a function that parses the reply. The function returns
    /// whether the member is the leader, or `None` if the member isn't serving clients.
    pub(crate) status: (&'static str, fn(&str) -> Option<bool>),
    pub folder: TempDir,
}

impl Quorum {
    /// Waits until each member serves clients.
    pub async fn ready(&self) {
        for (index, member) in self.members.iter().enumerate() {
            member
                .until(|| async move { self.leads(index).await.is_some() })
                .await;
        }
    }

    /// Waits until a member reports that it is the leader, and returns its index.
    pub async fn leader(&self) -> usize {
        let mut candidates = (0..self.members.len()).cycle();
        let found = async {
            loop {
                let index = candidates.next().unwrap();
                if self.leads(index).await == Some(true) {
                    return index;
                }
                // Wait before polling again.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        crate::waiting::eventually::soon("a leader", found).await
    }

    /// Kills all members and restarts them with their data intact.
    pub async fn restart(&self) {
        self.members.iter().for_each(Daemon::kill);
        for member in &self.members {
            member.relaunch().await;
        }
        self.ready().await;
    }

    pub fn freeze(&self) {
        self.members.iter().for_each(Daemon::freeze);
    }

    pub fn thaw(&self) {
        self.members.iter().for_each(Daemon::thaw);
    }

    /// Cuts a member off from its peers. Clients can still reach it.
    pub fn isolate(&self, member: usize) {
        assert!(
            !self.links.is_empty(),
            "these servers were started without links"
        );
        self.links
            .iter()
            .filter(|(ends, _)| ends.contains(&member))
            .for_each(|(_, link)| link.blackhole());
    }

    pub fn rejoin(&self) {
        self.links.iter().for_each(|(_, link)| link.pass());
    }

    /// Sends a request to each member, and returns the concatenated replies.
    pub async fn ask_all(&self, request: &str) -> String {
        let mut answers = String::new();
        for address in &self.addresses {
            answers += &exchange(address, request).await.unwrap();
        }
        answers
    }

    async fn leads(&self, member: usize) -> Option<bool> {
        let (request, read) = self.status;
        read(
            &tokio::time::timeout(
                Duration::from_secs(2),
                exchange(&self.addresses[member], request),
            )
            .await
            .ok()??,
        )
    }
}

/// Sends a request, and reads the reply until the server closes the connection.
pub async fn exchange(address: &str, request: &str) -> Option<String> {
    let (mut stream, mut answer) = (TcpStream::connect(address).await.ok()?, String::new());
    stream.write_all(request.as_bytes()).await.ok()?;
    stream.read_to_string(&mut answer).await.ok()?;
    Some(answer)
}
