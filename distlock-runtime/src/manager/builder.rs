//! `LockManagerBuilder`: merges the settings, validates them, and opens the store.
//!
//! A setting comes from the first of these that has it: a method of the builder, the environment
//! (with `env`), the configuration file (with `config`), the default.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::config::{Config, NEVER};
use super::default_owner;
use crate::builtin::registry::Source;
use crate::builtin::{Certificates, StoreConfig};
use crate::call::Engine;
use crate::events::{Callback, Listener, LockEvent, ShownKeys};
use crate::store::{Store, StoreError};
use crate::types::error::invalid;
use crate::types::options::{Defaults, Release, check_timeout, check_ttl, check_wait};
use crate::{Backoff, LockError, LockManager};

/// Sets up a [`LockManager`]. Say where the locks are, most often with [`url`](Self::url).
/// Everything else has a default.
///
/// # Examples
///
/// ```
/// use distlock::LockManager;
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
/// let locks = LockManager::builder()
///     .url("memory://")
///     .owner("billing-7")
///     .ttl(Duration::from_secs(10))
///     .retry(3)
///     .build()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use = "a builder does nothing until `build` is awaited"]
pub struct LockManagerBuilder {
    /// The store, if a method has chosen one. It takes precedence over a URL in a `Config`.
    source: Option<Source>,
    /// The settings from the builder's methods.
    given: Box<Config>,
    reads_env: bool,
    /// The settings from the configuration file.
    file: Box<Config>,
    /// The store's settings that a `Config` can't express.
    store: StoreConfig,
    /// The defaults for locks that a `Config` can't express.
    defaults: Defaults,
    listener: Option<Callback>,
    shown_keys: ShownKeys,
}

/// # Choose the store, and build
impl LockManagerBuilder {
    pub(super) fn new() -> LockManagerBuilder {
        LockManagerBuilder {
            source: None,
            given: Box::default(),
            reads_env: false,
            file: Box::default(),
            store: StoreConfig::default(),
            defaults: Defaults::default(),
            listener: None,
            shown_keys: ShownKeys::default(),
        }
    }

    /// Sets which store keeps the locks.
    ///
    /// | URL | Locks are in |
    /// |---|---|
    /// | `redis://[user:password@]host[:port][/db]` | one server |
    /// | `redis+unix:///path/to/socket` | one server on this machine |
    /// | `redis-sentinel://[user:password@]host[:port],..[/db]#service` | the primary of a service; the hosts are its sentinels |
    /// | `redis-cluster://[user:password@]host[:port],..` | a cluster; the hosts are some of its nodes |
    /// | `redlock://[user:password@]host[:port],..[/db]` | several independent servers: see [`redlock`](Self::redlock) |
    /// | `postgres://[user:password@]host[:port][/database]` | a PostgreSQL: see below |
    /// | `mysql://[user:password@]host[:port],../database` | MySQL or MariaDB. Cargo feature `mysql` |
    /// | `etcd://[user:password@]host[:port],..` | an etcd cluster. Cargo feature `etcd` |
    /// | `zookeeper://[user:password@]host[:port],..[/root]` | a ZooKeeper ensemble. Cargo feature `zookeeper` |
    /// | `kubernetes://namespace` | Leases in the pod's cluster. Cargo feature `kubernetes` |
    /// | `file:///var/lib/shop/locks` | a folder, for the processes of one machine. Cargo feature `file`, on by default |
    /// | `memory://` | this process, for tests |
    ///
    /// Every store takes `?prefix=`: it keeps the locks of services apart. With TLS, `?cacert=`,
    /// `cert` and `key` name PEM files.
    ///
    /// Redis's default port is 6379, and 26379 for sentinels. The pages in `docs/stores/` have all
    /// parameters and variables. If your sentinels have a password, write `?sentinel_password=..`
    /// before the `#`, and if they have users, `?sentinel_user=..&sentinel_password=..`. Add
    /// `?protocol=resp2` if your Redis doesn't speak RESP3, and `?keys=bare` to
    /// [share locks with existing code](Self::keys).
    ///
    /// `postgres://` needs the Cargo feature `postgres`. It takes several hosts, and parameters
    /// such as `?sslmode=verify-full`. [`migrate`](Self::migrate) creates the tables.
    /// `docs/stores/postgres.md` says more.
    ///
    /// For TLS to Redis, turn on the Cargo feature `tls` and write `rediss://`,
    /// `rediss-sentinel://` or `rediss-cluster://`.
    ///
    /// On each store, TLS needs a rustls `CryptoProvider`. If your application has one of its own,
    /// install it before you call [`build`](Self::build). Otherwise the first connection with TLS
    /// installs `ring`, or fails if you have chosen the features `*-no-provider`.
    ///
    /// Case doesn't matter in the scheme, and white space or quotes around the URL are ignored.
    ///
    /// # PostgreSQL
    ///
    /// | `sslmode` | Encryption | Verifies |
    /// |---|---|---|
    /// | `disable` | none | |
    /// | `prefer` (default), `allow` | if the server offers it | the authority, if you give a root certificate |
    /// | `require` (default with certificates in the URL or the builder) | enforced | the same |
    /// | `verify-ca` | enforced | the authority. Without a root certificate, it equals `verify-full` |
    /// | `verify-full` | enforced | the authority and the host name |
    ///
    /// `sslmode` doesn't apply to a Unix socket. `sslrootcert=system` implies `verify-full`.
    /// `ssl=true`, `requiressl=1` and `PGREQUIRESSL` mean at least `require`. Files named by
    /// variables apply only with `require` or a stricter mode. `ssl-mode`, `ssl-root-cert`,
    /// `ssl-ca`, `ssl-cert`, `ssl-key` and `options[name]` work as in sqlx. `gssencmode=require` is
    /// refused.
    ///
    /// The defaults are `localhost:5432` and the `application_name` `distlock`. `connect_timeout`
    /// is in seconds, also bounds the wait for a busy pool, and `0` means the default. The
    /// builder's `schema` and `connect_timeout` override the URL's.
    ///
    /// Ignored: `client_encoding`, `connection_limit`, `fallback_application_name`, `keepalives`,
    /// `keepalives_*`, `load_balance_hosts`, `pgbouncer`, `pool_max_conns`, `pool_min_conns`,
    /// `pool_timeout`, `socket_timeout`, `sslcompression`, `sslsni`, `statement-cache-capacity`,
    /// `statement_cache_size`, `supa`, `target_session_attrs`, `tcp_user_timeout`.
    pub fn url(mut self, url: impl Into<String>) -> Self {
        self.source = Some(Source::Url(url.into()));
        self
    }

    /// Connects to the server, and returns the lock manager.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidOption`] if an option has a value that can't be used.
    /// - [`LockError::Store`] if the store can't be reached within the connect timeout. The text
    ///   names the address and the reason.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, everything that it has started ends by itself.
    pub async fn build(self) -> Result<LockManager, LockError> {
        let locks = self.open()?;
        locks.engine.connect().await?;
        Ok(locks)
    }

    /// Reads the environment variables of the command `distlock`, for settings that no other method
    /// sets. So a service and its scripts share their locks.
    ///
    /// These are `DISTLOCK_URL`, `DISTLOCK_STORE_PREFIX`, `DISTLOCK_OWNER`,
    /// `DISTLOCK_REPLICA_ACKS`, `DISTLOCK_TIMEOUT` for both timeouts, and the paths
    /// `DISTLOCK_CACERT`, `DISTLOCK_CERT` and `DISTLOCK_CERT_KEY`. White space and quotes around a
    /// value are ignored, and an empty variable counts as unset. [`build`](Self::build) reads the
    /// variables.
    pub fn env(mut self) -> Self {
        self.reads_env = true;
        self
    }

    /// Applies the settings of your configuration file. Other methods and [`env`](Self::env) take
    /// precedence, whatever the order of the calls.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{Config, LockManager};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let json = r#"{"url": "memory://", "ttl": "5s", "wait": "10s"}"#;
    /// let config: Config = serde_json::from_str(json)?;
    /// let locks = LockManager::builder().config(config).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn config(mut self, config: Config) -> Self {
        *self.file = config;
        self
    }

    /// Sets whether the lock manager creates its tables when it connects, as
    /// [`LockManager::migrate`] does. Default: `false`. On a store without tables, this has no effect.
    ///
    /// Replicas may start at the same time. After [`build_lazy`](Self::build_lazy), the tables are
    /// created as soon as the store answers, and calls and jobs wait for that.
    pub fn migrate(mut self, migrate: bool) -> Self {
        self.given.migrate = Some(migrate);
        self
    }

    /// Returns the lock manager at once, and connects in the background. So a service can start
    /// while its store is down. Until the store answers, calls behave as in any outage.
    /// [`LockManager::ping`] tells when it does.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if an option has a value that can't be used.
    pub fn build_lazy(self) -> Result<LockManager, LockError> {
        let locks = self.open()?;
        locks.connect_in_background()?;
        Ok(locks)
    }

    /// Connects as [`build`](Self::build) does, from synchronous code. It needs no Tokio runtime.
    ///
    /// # Errors
    ///
    /// Those of `build`.
    pub fn build_blocking(self) -> Result<LockManager, LockError> {
        let locks = self.open()?;
        locks.engine.block_on(locks.engine.connect())??;
        Ok(locks)
    }

    /// Creates the lock manager without connecting.
    fn open(self) -> Result<LockManager, LockError> {
        let given = if self.reads_env {
            self.given.clone().or_env()?
        } else {
            *self.given.clone()
        };
        let config = given.or(*self.file.clone());

        config.warn_of_doubtful_names(&self.given, &self.file);
        if self.reads_env {
            config.warn_of_misspellings(match &self.source {
                Some(Source::Url(url)) => Some(url),
                Some(_) => Some(""),
                None => config.url.as_deref(),
            });
        }

        let defaults = config.defaults(self.defaults)?;

        let source = self
            .source
            .or(config.url.clone().map(Source::Url))
            .ok_or_else(|| {
                invalid(
                    "url",
                    "none is set; call `.url(\"redis://host\")` on the builder, or `.env()` with \
                     DISTLOCK_URL",
                )
            })?;

        let migrates = config.migrate == Some(true);
        let owner = config.owner.clone().unwrap_or_else(default_owner);
        let store = source.open(config.store(self.store)?)?;
        check_owner(&owner)?;

        #[cfg(feature = "tower")]
        if !self.shown_keys.in_events {
            crate::events::response::hide_keys();
        }
        if crate::events::HAS_METRICS {
            crate::events::meters::describe();
        }

        let listener = self
            .listener
            .map(Listener::start)
            .transpose()
            .map_err(|error| {
                LockError::store(
                    "start the listener's thread",
                    StoreError::permanent(error.to_string()),
                )
            })?;

        let engine = Engine::new(store, &owner, defaults).observed(listener, self.shown_keys);
        if migrates {
            let runtime = engine.watchdog.ensure_running()?;
            engine.admission().preflight.migrate_on(runtime);
        }

        Ok(LockManager {
            engine: Arc::new(engine),
        })
    }
}

/// # Defaults for all locks
impl LockManagerBuilder {
    /// Sets `ttl` for locks that don't set it themselves. Default: 30 s. Range: 100 ms to 24 h.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.given.ttl = Some(ttl);
        self
    }

    /// Sets `wait` for locks that set neither `wait` nor `retry` themselves. Default: zero, so they
    /// don't wait. Range: up to 24 h.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.given.wait = Some(wait);
        self
    }

    /// Sets `retry` for locks that don't set it themselves. Default: 0.
    pub fn retry(mut self, retry: u32) -> Self {
        self.given.retry = Some(retry);
        self
    }

    /// Sets `backoff` for locks that don't set it themselves. Default: 50 ms, doubling to 800 ms.
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.defaults.backoff = backoff;
        self
    }

    /// Sets `release` for locks that don't set it themselves. Default: [`Release::Confirmed`].
    pub fn release(mut self, release: Release) -> Self {
        self.defaults.release = release;
        self
    }
}

/// # Timeouts and load
impl LockManagerBuilder {
    /// Sets how long to wait for an answer from the server. Default: 3 s. It is never more than a
    /// third of the lock's `ttl`. A renewal waits longer, because it has the rest of its lease.
    pub fn command_timeout(mut self, timeout: Duration) -> Self {
        self.given.command_timeout = Some(timeout);
        self
    }

    /// Sets how many calls may wait at the same time, for a lock or for the store. Default:
    /// 250,000. A further call that would have to wait fails at once with
    /// [`LockError::Overloaded`]. Calls that get their lock without waiting aren't affected.
    pub fn max_waiters(mut self, max_waiters: usize) -> Self {
        self.given.max_waiters = Some(max_waiters);
        self
    }

    /// Sets how often [scheduled jobs](crate::LockRequest::schedule) ask the store for
    /// [triggers](LockManager::trigger_job). All jobs share that one request. Default: 1 s. Range:
    /// whole seconds, from 1 s to 30 minutes.
    ///
    /// A longer interval saves requests on a store that bills them, and a trigger then takes up to
    /// that long. With `None`, the jobs send nothing between their due times, and can't be
    /// triggered. Pauses work either way. Give all replicas of a job the same interval.
    #[cfg(feature = "idempotent")]
    pub fn trigger_poll(mut self, interval: Option<Duration>) -> Self {
        self.given.trigger_poll = Some(interval.unwrap_or(NEVER));
        self
    }
}

/// # Logs and events
impl LockManagerBuilder {
    /// Sets the name that others see when this process holds a lock. Default: `host/pid`. Range: 1
    /// to 256 bytes.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.given.owner = Some(owner.into());
        self
    }

    /// Calls `listener` for everything that happens to locks. Use it to react to events in your own
    /// code.
    ///
    /// The listener runs on a thread of its own, so no lock waits for it. While it is slow, up to
    /// 4,096 events wait. Further events are left out, and [`LockEvent::missed`] counts them. If
    /// the listener panics, distlock logs one warning and goes on with the next event.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockEventKind, LockManager};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distlock::LockError> {
    /// let builder = LockManager::builder().url("memory://").listener(|event| {
    ///     if let LockEventKind::Lost { reason, .. } = &event.kind {
    ///         eprintln!("the lock `{}` was lost: {reason}", event.key);
    ///     }
    /// });
    /// let locks = builder.build().await?;
    /// # Ok(()) }
    /// ```
    pub fn listener(mut self, listener: impl Fn(&LockEvent) + Send + 'static) -> Self {
        self.listener = Some(Box::new(listener));
        self
    }

    /// Sets whether the span of a call contains the key. Default: `false`. Keys are made of
    /// arguments, which may be personal data.
    ///
    /// For the events of the log, use [`keys_in_events`](Self::keys_in_events).
    pub fn keys_in_spans(mut self, keys_in_spans: bool) -> Self {
        self.shown_keys.in_spans = keys_in_spans;
        self
    }

    /// Sets whether the events of the log contain the key. Default: `true`. A key such as
    /// `subscriber:<email>` is personal data.
    ///
    /// With `false`, the log shows a hash in place of the key. The hash hides the key from readers
    /// of the log, but not from somebody who guesses keys and hashes them. A [`LockError`] still
    /// names its key.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::builder().url("memory://").keys_in_events(false).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn keys_in_events(mut self, keys_in_events: bool) -> Self {
        self.shown_keys.in_events = keys_in_events;
        self
    }
}

/// # Your own client or store, and Redlock
impl LockManagerBuilder {
    /// Connects with the settings of a client of the `redis` crate. Use this for settings that a
    /// URL can't express.
    ///
    /// Give the client's URL `?protocol=resp3`. With that crate's default, RESP2, distlock can't
    /// tell the server from a sharding proxy. It then sends no batches, and each successful
    /// at-most-once call keeps its mark for as long as its result.
    ///
    /// `rediss://` needs a TLS feature of the crate `redis`. If the client has its own
    /// certificates, that must be one for Tokio, such as `tokio-rustls-comp`. distlock changes some
    /// of the client's TCP settings, so that it notices a broken connection early.
    pub fn redis_client(mut self, client: ::redis::Client) -> Self {
        self.source = Some(Source::RedisClient(Box::new(client)));
        self
    }

    /// Keeps locks on several independent servers. Each has a URL of its own, such as
    /// `redis://10.0.0.1` or `rediss://10.0.0.1`. A lock is held if a majority of them has granted
    /// it. So it survives the loss of a minority.
    ///
    /// Use from 3 to 64 servers, and an odd number of them. The servers must share nothing: they
    /// are no replicas of each other, and no cluster. A server that comes back takes part again. If
    /// it has lost its data, keep it away for the longest `ttl`. Otherwise it may grant a lock that
    /// somebody holds.
    ///
    /// There is no queue over several servers. With `wait`, callers ask again after random pauses.
    /// [`build`](Self::build) needs a majority, and then waits at most half a second more for the
    /// other servers.
    pub fn redlock<U: Into<String>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.source = Some(Source::Redlock(urls.into_iter().map(Into::into).collect()));
        self
    }

    /// Keeps locks in a [store](crate::store) of your own.
    pub fn store(mut self, store: impl Store) -> Self {
        self.source = Some(Source::Store(Arc::new(store)));
        self
    }
}

// Declared here, so that the API page lists its methods after those above.
mod connection;

impl fmt::Debug for LockManagerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The source and the store's settings are left out, because they may contain secrets.
        f.debug_struct("LockManagerBuilder")
            .field("given", &self.given)
            .field("shown_keys", &self.shown_keys)
            .finish_non_exhaustive()
    }
}

impl Config {
    /// Validates the defaults for locks. `others` supplies the values that aren't set.
    fn defaults(&self, others: Defaults) -> Result<Defaults, LockError> {
        if self.max_waiters == Some(0) {
            return Err(invalid(
                "max_waiters",
                "it must be at least 1; for no limit, use `usize::MAX`",
            ));
        }

        check_ttl(self.ttl)?;
        check_wait("wait", self.wait)?;
        check_timeout("command_timeout", self.command_timeout)?;

        let trigger_poll = self.trigger_poll.or(others.trigger_poll);
        let trigger_poll = trigger_poll.filter(|interval| *interval != NEVER);
        check_trigger_poll(trigger_poll)?;

        Ok(Defaults {
            trigger_poll,
            ttl: self.ttl.unwrap_or(others.ttl),
            wait: self.wait.filter(|wait| !wait.is_zero()),
            retry: self.retry.unwrap_or(others.retry),
            command_timeout: self.command_timeout.unwrap_or(others.command_timeout),
            max_waiters: self.max_waiters.unwrap_or(others.max_waiters),
            ..others
        })
    }

    /// Validates the store's settings, and adds them to `store`.
    fn store(self, mut store: StoreConfig) -> Result<StoreConfig, LockError> {
        check_timeout("connect_timeout", self.connect_timeout)?;
        if self.cert.is_some() != self.cert_key.is_some() {
            return Err(invalid(
                "client_certificate",
                "a certificate and its key belong together, and one of them is missing",
            ));
        }

        store.certificates = Certificates {
            roots: self.cacert,
            client: self.cert.zip(self.cert_key),
        };

        store.prefix = self.prefix;
        store.keys = self.keys;
        store.empty_prefix = self.empty_prefix;
        store.schema = self.schema;
        store.connect_timeout = self.connect_timeout;
        store.command_timeout = self.command_timeout;
        store.pool_size = self.pool_size;
        store.replica_acks = self.replica_acks.unwrap_or(0);
        Ok(store)
    }
}

/// The longest interval is half of the time in which a triggered run may start.
fn check_trigger_poll(interval: Option<Duration>) -> Result<(), LockError> {
    match interval {
        Some(interval)
            if !(1..=1_800).contains(&interval.as_secs()) || interval.subsec_nanos() > 0 =>
        {
            let reason =
                format!("{interval:?}; it must be whole seconds, from 1 s to 30 minutes, or off");
            Err(invalid("trigger_poll", reason))
        }
        _ => Ok(()),
    }
}

fn check_owner(owner: &str) -> Result<(), LockError> {
    if owner.is_empty() || owner.len() > 256 || owner.chars().any(char::is_control) {
        return Err(invalid(
            "owner",
            "it must have from 1 to 256 bytes and no control characters",
        ));
    }
    Ok(())
}
