//! Provides a host name that a test can point at one server and then at another. The name only
//! resolves in child processes that preload `dns.c`.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use tempfile::TempDir;

use crate::injection::preload;
use crate::injection::proxy::Proxy;
use crate::servers::redis::server::free_port;

const NAME: &str = "store.locks.test";

/// The loopback addresses of the two servers. DNS can only change the IP address, so both servers
/// use the same port.
const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 0, 0, 3)];

pub struct MovingName {
    port: u16,
    library: PathBuf,
    folder: TempDir,
    _proxies: [Proxy; 2],
}

impl MovingName {
    /// Creates a host name that can point to either of two servers. It initially resolves to the
    /// first server.
    pub async fn new(first: String, second: String) -> MovingName {
        let (folder, port) = (tempfile::tempdir().unwrap(), free_port());
        let name = MovingName {
            port,
            library: preload::compile(folder.path(), include_str!("dns.c")),
            folder,
            _proxies: [
                Proxy::start_at((ADDRESSES[0], port).into(), first).await,
                Proxy::start_at((ADDRESSES[1], port).into(), second).await,
            ],
        };
        name.answer(ADDRESSES[0]);
        name
    }

    /// Returns `name:port` for use in a URL.
    pub fn address(&self) -> String {
        format!("{NAME}:{}", self.port)
    }

    /// Returns the environment variables that a child process needs to resolve the name.
    pub fn environment(&self) -> [(&'static str, String); 3] {
        [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FAKE_DNS_NAME", NAME.to_owned()),
            ("FAKE_DNS_FILE", self.file().display().to_string()),
        ]
    }

    /// Points the name to the second server. Open connections aren't affected.
    pub fn move_to_second(&self) {
        self.answer(ADDRESSES[1]);
    }

    fn answer(&self, address: Ipv4Addr) {
        // Write a temporary file and rename it, so that the child never reads a partial address.
        let draft = self.folder.path().join("draft");
        std::fs::write(&draft, address.to_string()).unwrap();
        std::fs::rename(draft, self.file()).unwrap();
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("address")
    }
}
