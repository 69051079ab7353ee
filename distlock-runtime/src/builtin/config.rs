//! The configuration from which every store is made: its URL, and the builder's settings.

use std::fmt;
use std::time::Duration;

use tracing::warn;

use super::net::certificates::{Certificates, Pem};
use super::net::credentials::{Credentials, CredentialsProvider};
use super::net::url::take_parameters;
use super::paste;
use crate::store::StoreError;
use crate::types::error::{LockError, invalid};
use crate::types::options::COMMAND_TIMEOUT;

/// The default prefix of keys on Redis and etcd.
pub(crate) const PREFIX: &str = "lock:";
/// The default of the builder's `connect_timeout`.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The URL and the settings for a store with a [scheme of its
/// own](crate::LockManager::register_store).
///
/// A store must refuse a prefix or a certificate that it can't use. Whoever has set one relies on
/// it.
#[derive(Clone, Default)]
pub struct StoreConfig {
    pub(super) url: String,
    /// The `?prefix=` of the URL. Every store accepts it, while only some accept the builder's
    /// `prefix`.
    pub(super) url_prefix: Option<String>,
    pub(crate) prefix: Option<String>,
    pub(crate) empty_prefix: Option<EmptyPrefix>,
    pub(crate) keys: Option<KeyLayout>,
    pub(crate) schema: Option<String>,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) command_timeout: Option<Duration>,
    pub(crate) certificates: Certificates,
    pub(crate) credentials: CredentialsProvider,
    pub(crate) pool_size: Option<usize>,
    pub(crate) replica_acks: u32,
    pub(crate) skipped_checks: Vec<ServerCheck>,
}

impl StoreConfig {
    /// Returns the URL without the parameters `prefix`, `cacert`, `cert` and `key`. It may have a
    /// password, so quote it in no error.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the prefix of the URL or the builder. Put it before each key, or keep the locks of
    /// each prefix apart.
    pub fn prefix(&self) -> Option<&str> {
        self.url_prefix.as_deref().or(self.prefix.as_deref())
    }

    /// Returns how long to wait for each answer while connecting.
    pub fn connect_timeout(&self) -> Duration {
        self.connect_timeout.unwrap_or(CONNECT_TIMEOUT)
    }

    /// Returns the lock manager's command timeout. The timeout of a single call may be shorter.
    pub(crate) fn command_timeout(&self) -> Duration {
        self.command_timeout.unwrap_or(COMMAND_TIMEOUT)
    }

    /// Asks the builder's [`credentials`](crate::LockManagerBuilder::credentials) callback, if
    /// there is one. Call it for each new connection.
    ///
    /// # Errors
    ///
    /// A transient one, if the callback fails or is too slow.
    pub async fn credentials(&self) -> Result<Option<Credentials>, StoreError> {
        self.credentials.fetch(self.connect_timeout()).await
    }

    /// Returns the certificate authorities to trust, in PEM. It reads their file again, so call it
    /// for each new connection.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if a file can't be used any more.
    pub fn root_certificates(&self) -> Result<Option<Vec<u8>>, LockError> {
        Ok(self.certificates.read()?.roots.map(|roots| roots.text))
    }

    /// Returns the client certificate and its private key in the same way.
    ///
    /// # Errors
    ///
    /// As for [`root_certificates`](Self::root_certificates).
    #[allow(clippy::type_complexity, reason = "an alias would be used only here")]
    pub fn client_certificate(&self) -> Result<Option<(Vec<u8>, Vec<u8>)>, LockError> {
        Ok(self
            .certificates
            .read()?
            .client
            .map(|(certificate, key)| (certificate.text, key.text)))
    }

    /// Returns the builder's `prefix`, unless it only repeats the default of Redis and etcd.
    fn own_prefix(&self) -> Option<&String> {
        self.prefix.as_ref().filter(|prefix| *prefix != PREFIX)
    }

    /// Returns the prefix for a store that keeps it apart from its keys. It is empty if none is
    /// set, and has at most 64 bytes.
    #[cfg(any(feature = "mysql", feature = "file"))]
    pub(super) fn short_prefix(&self) -> Result<&str, LockError> {
        let prefix = self
            .prefix()
            .filter(|prefix| *prefix != PREFIX)
            .unwrap_or_default();
        if prefix.len() > 64 {
            Err(invalid("prefix", "it may have at most 64 bytes"))
        } else {
            Ok(prefix)
        }
    }

    /// Returns the prefix of the keys in Redis.
    pub(super) fn redis_prefix(&self) -> Result<&str, LockError> {
        if let Some(prefix) = self.prefix() {
            return Ok(prefix);
        }

        // Only bare keys can do without a prefix.
        if self.keys != Some(KeyLayout::Bare) {
            return Ok(PREFIX);
        }

        match self.empty_prefix {
            None => Ok(PREFIX),
            Some(EmptyPrefix::InFile) => Ok(""),
            // `LockManager::from_env` doesn't read the variable, so processes would disagree.
            Some(EmptyPrefix::InVariable) => Err(invalid(
                "prefix",
                "DISTLOCK_STORE_PREFIX is empty, which would mean the default `lock:`; for bare keys \
                 without a prefix, unset it, and write `?keys=bare&prefix=` in the URL",
            )),
        }
    }

    /// Moves the parameter `keys` of a Redis URL into its field, and returns the remaining URL. For
    /// a custom store, that parameter may mean something else.
    pub(crate) fn take_keys(&mut self, url: &str) -> Result<String, LockError> {
        let (url, [keys]) = take_parameters(url, ["keys"])?;
        let Some(keys) = keys else {
            return Ok(url);
        };

        let keys =
            KeyLayout::parse(&keys).map_err(|why| invalid("url", format!("its `keys`: {why}")))?;
        if self.keys.replace(keys).is_some_and(|own| own != keys) {
            return Err(invalid(
                "keys",
                "the URL has another layout than the builder or the file",
            ));
        }

        Ok(url)
    }

    /// Sets the URL, and moves the parameters that all stores share into their fields.
    pub(crate) fn with_url(mut self, url: &str) -> Result<StoreConfig, LockError> {
        paste::check_parameters(url)?;
        let (url, [prefix, roots, certificate, key]) =
            take_parameters(url, ["prefix", "cacert", "cert", "key"])?;

        if prefix.is_some()
            && self
                .own_prefix()
                .is_some_and(|own| Some(own) != prefix.as_ref())
        {
            return Err(invalid(
                "prefix",
                "the URL has another one than the builder, the file or `DISTLOCK_STORE_PREFIX`",
            ));
        }

        // An empty prefix is usually an unset variable. It is allowed only where other programs
        // have chosen the keys: `etcdctl lock`, and the code that shares bare keys in Redis.
        let shares_keys =
            self.keys == Some(KeyLayout::Bare) || url.to_ascii_lowercase().starts_with("etcd");
        if prefix.as_deref() == Some("") && !shares_keys {
            return Err(invalid(
                "url",
                "its `prefix` is empty; write one, or remove the parameter",
            ));
        }

        if let Some(path) = roots {
            self.certificates.roots = Some(Pem::file("url", "cacert", path));
        }
        match (certificate, key) {
            (Some(certificate), Some(key)) => {
                self.certificates.client = Some((
                    Pem::file("url", "cert", certificate),
                    Pem::file("url", "key", key),
                ));
            }
            (None, None) => {}
            (None, Some(key)) if key == "bare" => {
                return Err(invalid("url", "write `keys=bare`, not `key=bare`"));
            }
            _ => {
                return Err(invalid(
                    "url",
                    "its parameters `cert` and `key` belong together, and one of them is missing",
                ));
            }
        }

        Ok(StoreConfig {
            url,
            url_prefix: prefix,
            ..self
        })
    }

    /// Checks the settings that were changed from their defaults. Fails for one that `store`
    /// neither `uses` nor `ignores`, and warns of one that it ignores.
    pub(super) fn check(
        &self,
        store: &str,
        uses: &[Setting],
        ignores: &[Setting],
    ) -> Result<(), LockError> {
        let changed = [
            self.own_prefix().map(|_| (Setting::Prefix, "prefix")),
            (self.keys == Some(KeyLayout::Bare)).then_some((Setting::Keys, "keys")),
            self.schema.as_ref().map(|_| (Setting::Schema, "schema")),
            self.connect_timeout
                .map(|_| (Setting::ConnectTimeout, "connect_timeout")),
            self.certificates
                .option()
                .map(|option| (Setting::Tls, option)),
            self.credentials
                .0
                .as_ref()
                .map(|_| (Setting::Credentials, "credentials")),
            self.pool_size.map(|_| (Setting::PoolSize, "pool_size")),
            (self.replica_acks > 0).then_some((Setting::ReplicaAcks, "replica_acks")),
            self.skipped_checks
                .first()
                .map(|_| (Setting::SkipCheck, "skip_check")),
        ];

        for (setting, option) in changed
            .into_iter()
            .flatten()
            .filter(|(setting, _)| !uses.contains(setting))
        {
            if !ignores.contains(&setting) {
                return Err(invalid(
                    option,
                    format!("{store} doesn't have it; {}", setting.purpose()),
                ));
            }
            warn!(target: "distlock", "the builder's `{option}` has no effect on {store}");
        }

        Ok(())
    }

    /// Returns the configuration of a URL, with the builder's defaults.
    #[cfg(test)]
    pub(crate) fn of(url: &str) -> Result<StoreConfig, LockError> {
        StoreConfig::default().with_url(url)
    }
}

impl fmt::Debug for StoreConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreConfig")
            .field("prefix", &self.prefix())
            .finish_non_exhaustive()
    }
}

/// The place where an empty prefix was given.
#[derive(Clone, Copy)]
pub(crate) enum EmptyPrefix {
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    InFile,
    InVariable,
}

/// The names of locks in Redis, for [`keys`](crate::LockManagerBuilder::keys).
///
/// Processes with different layouts share no lock, result, doubt or job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum KeyLayout {
    /// The lock `order:42` is the key `<prefix>{order:42}`. This layout has all features.
    #[default]
    Tagged,
    /// The lock `order:42` is the key `<prefix>order:42`. So it excludes any `SET NX` lock on that
    /// key, and is excluded by it.
    ///
    /// Read-write locks and semaphores are refused. Calls with `wait` poll, and have no FIFO order
    /// across processes: a queue would never leave the key free for other programs.
    Bare,
}

impl KeyLayout {
    /// Parses a layout as URLs and configuration files write it.
    pub(crate) fn parse(text: &str) -> Result<KeyLayout, String> {
        match text.to_ascii_lowercase().as_str() {
            "tagged" => Ok(KeyLayout::Tagged),
            "bare" => Ok(KeyLayout::Bare),
            _ => Err("write `bare` or `tagged`".to_owned()),
        }
    }
}

/// A setting of Redis that a lock manager checks when it connects. If the setting is dangerous, the
/// log has one warning.
///
/// [`skip_check`](crate::LockManagerBuilder::skip_check) turns a check off. The first four need the
/// right `+info`. Without it, they find nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ServerCheck {
    /// Whether the server is older than the versions that distlock is tested with.
    Version,
    /// Whether the server is a replica, which refuses locks.
    Role,
    /// Whether the server deletes keys when its memory is short (`maxmemory-policy`). These may be
    /// locks that are held.
    Eviction,
    /// Whether the server forgets locks that are held when it restarts (`appendonly no`). This
    /// check finds nothing while the server is loading its data.
    Persistence,
    /// Whether a Valkey runs without its module for Lua. Then only plain locks work.
    Scripts,
}

/// A setting of the builder that only some stores support.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    Prefix,
    Keys,
    Schema,
    ConnectTimeout,
    Tls,
    Credentials,
    PoolSize,
    ReplicaAcks,
    SkipCheck,
}

impl Setting {
    /// Returns the part of an error that says which stores support the setting.
    fn purpose(self) -> &'static str {
        match self {
            Setting::Prefix => {
                "it is for Redis and etcd; every store takes `?prefix=` in its URL, and PostgreSQL \
                 also has `schema`"
            }
            Setting::Keys => "bare keys are for Redis",
            Setting::Schema => "only PostgreSQL has one: use a URL that begins with `postgres://`",
            Setting::PoolSize => "only PostgreSQL has a pool of a fixed size",
            Setting::ConnectTimeout | Setting::Credentials => {
                "it is for stores that distlock connects to"
            }
            Setting::Tls => {
                "it uses no TLS, and certificates are for a URL with TLS, such as `rediss://` or \
                 `postgres://`"
            }
            Setting::ReplicaAcks => {
                "it is for the replicas of Redis; PostgreSQL has `synchronous_standby_names`"
            }
            Setting::SkipCheck => "these checks are for Redis",
        }
    }
}
