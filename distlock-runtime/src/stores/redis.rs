//! Keeps locks in Redis: on one server, on the primary of a service that sentinels look after, in a cluster, or on several independent servers.
//!
//! `redis/README.md` has a map of the files, and says what Redis contains.

mod urls;
mod topology;
mod operations;
mod transport;
mod protocol;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use redis::Client;

use self::protocol::identity::Identity;
use self::topology::cluster::Cluster;
use self::topology::redlock::Redlock;
use self::topology::server::Server;
use self::topology::store::RedisStore;
use self::transport::checks::Checks;
pub use self::transport::checks::ServerCheck;
use self::transport::connector::{Setup, Target};
use self::transport::tls::Tls;
pub(crate) use self::urls::SCHEMES;
use self::urls::redlock as several;
use crate::LockError;
use crate::error::invalid;
use crate::store::Store;
use crate::stores::{Certificates, CredentialsProvider};

/// Where Redis is.
pub(crate) enum Source {
    /// A URL with one of the [`SCHEMES`].
    Url(String),
    /// The URLs of independent servers.
    Redlock(Vec<String>),
    Client(Box<Client>),
}

/// How to use Redis.
pub(crate) struct Settings {
    /// The beginning of all names in Redis.
    pub(crate) prefix: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) certificates: Certificates,
    pub(crate) credentials: CredentialsProvider,
    /// How many replicas must confirm a lock.
    pub(crate) replica_acks: u32,
    pub(crate) skipped_checks: Vec<ServerCheck>,
}

/// Makes a store. Nothing is sent before the store is used.
///
/// # Errors
///
/// [`LockError::InvalidOption`] for a URL or a setting that can't be used.
pub(crate) fn open(source: &Source, settings: &Settings) -> Result<Arc<dyn Store>, LockError> {
    if settings.prefix.contains(['{', '}']) {
        return Err(invalid(
            "prefix",
            "it must not contain braces, which mark the part of a name that decides on its slot",
        ));
    }
    match source {
        Source::Redlock(urls) => {
            settings.over_several(&urls.iter().map(|url| urls::normal(url)).collect::<Result<Vec<_>, _>>()?)
        }
        Source::Url(url) => settings.at(&urls::normal(url)?),
        Source::Client(client) => {
            settings.certificates.none_for("a client of the `redis` crate has its own")?;
            let client = Certificates::default().client(client.get_connection_info().clone())?;
            Ok(over_one(Target::Server(Arc::new(client)), Setup { tls: None, ..settings.setup() }))
        }
    }
}

fn over_one(target: Target, setup: Setup) -> Arc<dyn Store> {
    Arc::new(RedisStore::new(Server::new(target, &setup), setup.identity))
}

impl Settings {
    fn setup(&self) -> Setup {
        Setup {
            prefix: self.prefix.clone(),
            connect_timeout: self.connect_timeout,
            tls: Some(Arc::new(Tls::new(&self.certificates))),
            has_batches: true,
            credentials: self.credentials.clone(),
            replica_acks: self.replica_acks,
            checks: Checks::new(self.skipped_checks.clone()),
            identity: Arc::new(Identity::new()),
        }
    }

    fn at(&self, url: &str) -> Result<Arc<dyn Store>, LockError> {
        if several::is_one(url) {
            return self.over_several(&several::each_url(url)?);
        }
        match urls::check_scheme(url)?.strip_suffix("-cluster") {
            Some(scheme) => {
                let access = urls::cluster::access(url, scheme, &self.certificates, self.setup())?;
                let identity = access.setup.identity.clone();
                Ok(Arc::new(RedisStore::new(Cluster::new(access), identity)))
            }
            None => Ok(over_one(urls::target(url, &self.certificates)?, self.setup())),
        }
    }

    fn over_several(&self, urls: &[String]) -> Result<Arc<dyn Store>, LockError> {
        if self.replica_acks > 0 {
            return Err(invalid("replica_acks", "over several servers a majority of them is what confirms a lock"));
        }
        // A request to a slow server outlives its caller. If a batch repeated it, it could follow its own release.
        let setup = Setup { has_batches: false, ..self.setup() };
        let targets = several::targets(urls, &self.certificates)?;
        let servers = targets.into_iter().map(|target| Server::new(target, &setup)).collect();
        Ok(Arc::new(Redlock::new(servers, setup.identity)))
    }
}
