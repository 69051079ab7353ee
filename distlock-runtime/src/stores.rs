//! What keeps locks.

pub(crate) mod memory;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod redis;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "zookeeper")]
pub(crate) mod zookeeper;
#[cfg(feature = "kubernetes")]
pub(crate) mod kubernetes;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "kubernetes"))]
pub(crate) mod coordination;
#[cfg(feature = "tls")]
mod tls;
mod certificates;
mod credentials;
mod url;
mod handshake;
mod downloads;
mod waiting;
mod heartbeats;
mod pace;
mod wakeups;
mod notes;

pub(crate) use self::certificates::Certificates;
pub use self::credentials::Credentials;
pub(crate) use self::credentials::CredentialsProvider;
pub use self::memory::MemoryStore;
pub use self::redis::ServerCheck;
pub(crate) use self::url::unquoted;

pub(crate) const PREFIX: &str = "lock:";
pub(crate) const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
