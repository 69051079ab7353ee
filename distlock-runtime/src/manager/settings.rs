//! The builder's settings for its store.

use std::time::Duration;

use crate::error::invalid;
use crate::stores::{Certificates, CredentialsProvider, PREFIX, ServerCheck};
use crate::{LockError, events};

pub(super) struct Settings {
    pub(super) prefix: String,
    pub(super) schema: Option<String>,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) certificates: Certificates,
    pub(super) credentials: CredentialsProvider,
    pub(super) pool_size: Option<usize>,
    pub(super) replica_acks: u32,
    pub(super) skipped_checks: Vec<ServerCheck>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            prefix: PREFIX.to_owned(),
            schema: None,
            connect_timeout: None,
            certificates: Certificates::default(),
            credentials: CredentialsProvider::default(),
            pool_size: None,
            replica_acks: 0,
            skipped_checks: Vec::new(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    Prefix,
    Schema,
    ConnectTimeout,
    Tls,
    Credentials,
    PoolSize,
    ReplicaAcks,
    SkipCheck,
}

impl Settings {
    /// Refuses each setting that `store` neither `uses` nor `ignores`, and warns of the ignored ones.
    pub(super) fn check(&self, store: &str, uses: &[Setting], ignores: &[Setting]) -> Result<(), LockError> {
        for (setting, option) in self.changed().filter(|(setting, _)| !uses.contains(setting)) {
            if !ignores.contains(&setting) {
                return Err(invalid(option, format!("{store} doesn't have it; {}", setting.purpose())));
            }
            events::setting_ignored(option, store);
        }
        Ok(())
    }

    #[cfg(any(feature = "etcd", feature = "zookeeper", feature = "kubernetes"))]
    pub(super) fn for_coordination(&self) -> crate::stores::coordination::Settings {
        crate::stores::coordination::Settings {
            prefix: self.prefix.clone(),
            connect_timeout: self.connect_timeout.unwrap_or(crate::stores::CONNECT_TIMEOUT),
            certificates: self.certificates.clone(),
            credentials: self.credentials.clone(),
        }
    }

    /// The settings that differ from their default, each with its method on the builder.
    fn changed(&self) -> impl Iterator<Item = (Setting, &'static str)> {
        let Settings {
            prefix,
            schema,
            connect_timeout,
            certificates,
            credentials,
            pool_size,
            replica_acks,
            skipped_checks,
        } = self;
        let changed = [
            (prefix != PREFIX).then_some((Setting::Prefix, "prefix")),
            schema.is_some().then_some((Setting::Schema, "schema")),
            connect_timeout.is_some().then_some((Setting::ConnectTimeout, "connect_timeout")),
            certificates.option().map(|option| (Setting::Tls, option)),
            credentials.0.is_some().then_some((Setting::Credentials, "credentials")),
            pool_size.is_some().then_some((Setting::PoolSize, "pool_size")),
            (*replica_acks > 0).then_some((Setting::ReplicaAcks, "replica_acks")),
            (!skipped_checks.is_empty()).then_some((Setting::SkipCheck, "skip_check")),
        ];
        changed.into_iter().flatten()
    }
}

impl Setting {
    fn purpose(self) -> &'static str {
        match self {
            Setting::Prefix => {
                "it is for Redis and etcd; services that share a database need different schemas: see `schema`; ZooKeeper has the path \
                 of its URL, and Kubernetes the namespace"
            }
            Setting::Schema => "only PostgreSQL has one: use a URL that begins with `postgres://`",
            Setting::PoolSize => "only PostgreSQL has a connection pool",
            Setting::ConnectTimeout | Setting::Credentials => "it is for stores that distlock connects to",
            Setting::Tls => {
                "it uses no TLS, and certificates are for a URL with TLS, such as `rediss://` or `postgres://`"
            }
            Setting::ReplicaAcks => "it is for the replicas of Redis; PostgreSQL has `synchronous_standby_names`",
            Setting::SkipCheck => "these checks are for Redis",
        }
    }
}
