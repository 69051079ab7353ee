use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::default_owner;
use super::settings::Settings;
use super::source::Source;
use crate::call::Engine;
use crate::error::invalid;
use crate::events::{Callback, Listener, LockEvent, ShownKeys};
use crate::options::{Defaults, Release, check_timeout};
use crate::store::{Store, StoreError};
use crate::stores::{ServerCheck, redis};
use crate::{Backoff, LockError, LockManager};

/// Sets up a [`LockManager`]. Say where the locks are, most often with [`url`](Self::url). Everything else has a default.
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
    source: Source,
    settings: Settings,
    owner: Option<String>,
    defaults: Defaults,
    listener: Option<Callback>,
    shown_keys: ShownKeys,
}

impl LockManagerBuilder {
    pub(super) fn new() -> LockManagerBuilder {
        LockManagerBuilder {
            source: Source::Unset,
            settings: Settings::default(),
            owner: None,
            defaults: Defaults::default(),
            listener: None,
            shown_keys: ShownKeys::default(),
        }
    }

    /// Sets which Redis or PostgreSQL keeps the locks.
    ///
    /// | URL | Locks are in |
    /// |---|---|
    /// | `redis://[user:password@]host[:port][/db]` | one server |
    /// | `redis+unix:///path/to/socket` | one server on this machine |
    /// | `redis-sentinel://[user:password@]host[:port],..[/db]#service` | the primary of a service; the hosts are its sentinels |
    /// | `redis-cluster://[user:password@]host[:port],..` | a cluster; the hosts are some of its nodes |
    /// | `redlock://[user:password@]host[:port],..[/db]` | several independent servers: see [`redlock`](Self::redlock) |
    /// | `postgres://[user:password@]host[:port][/database]` | a PostgreSQL: see below |
    /// | `memory://` | this process, for tests |
    ///
    /// The default port is 6379, and 26379 for sentinels. `docs/reference/urls.md` has all parameters and variables. If your
    /// sentinels have a password, write `?sentinel_password=..` before the `#`, and if they have users,
    /// `?sentinel_user=..&sentinel_password=..`. Add `?protocol=resp2` if your Redis doesn't speak RESP3.
    ///
    /// `postgres://` needs the Cargo feature `postgres`. It takes several hosts, and parameters such as `?sslmode=verify-full`. Call
    /// [`LockManager::migrate`] to create the tables. The guide on PostgreSQL in the folder `docs/` of the repository says more.
    ///
    /// For TLS to Redis, turn on the Cargo feature `tls` and write `rediss://`, `rediss-sentinel://` or `rediss-cluster://`. TLS needs a
    /// rustls `CryptoProvider`. If your application has one of its own, install it before you call [`build`](Self::build).
    /// Otherwise `build` installs `ring`.
    pub fn url(mut self, url: impl Into<String>) -> Self {
        self.source = Source::Url(url.into());
        self
    }

    /// Connects with the settings of a client of the `redis` crate. Use this for settings that a URL can't express.
    ///
    /// The client brings its own certificates. distlock changes some of its TCP settings, so that it notices a broken connection
    /// early.
    pub fn redis_client(mut self, client: ::redis::Client) -> Self {
        self.source = Source::Redis(redis::Source::Client(Box::new(client)));
        self
    }

    /// Keeps locks on several independent servers. Each has a URL of its own, such as `redis://10.0.0.1` or `rediss://10.0.0.1`.
    /// A lock is held if a majority of them has granted it. So it survives the loss of a minority.
    ///
    /// Use from 3 to 64 servers, and an odd number of them. The servers must share nothing: they are no replicas of each other,
    /// and no cluster. A server that comes back takes part again. If it has lost its data, keep it away for the longest `ttl`.
    /// Otherwise it may grant a lock that somebody holds.
    ///
    /// There is no queue over several servers. With `wait`, callers ask again after random pauses. [`build`](Self::build) needs a
    /// majority, and then waits at most half a second more for the other servers.
    pub fn redlock<U: Into<String>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.source = Source::Redis(redis::Source::Redlock(urls.into_iter().map(Into::into).collect()));
        self
    }

    /// Keeps locks in a [store](crate::store) of your own.
    pub fn store(mut self, store: impl Store) -> Self {
        self.source = Source::Store(Arc::new(store));
        self
    }

    /// Sets how the keys in Redis begin. Default: `lock:`. The lock `order:42` then is the key `lock:{order:42}`. Services that share a Redis
    /// need different prefixes, or they share their locks. Braces aren't allowed.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.settings.prefix = prefix.into();
        self
    }

    /// Sets the schema of the tables in PostgreSQL. Default: `public`. Services that share a database need different schemas, or they share
    /// their locks. [`LockManager::migrate`] creates the schema, if there is none. Needs the Cargo feature `postgres`.
    #[cfg(feature = "postgres")]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.settings.schema = Some(schema.into());
        self
    }

    /// Sets the name that others see when this process holds a lock. Default: `host/pid`. Range: 1 to 256 bytes.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// Sets `ttl` for locks that don't set it themselves. Default: 30 s. Range: 100 ms to 24 h.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.defaults.ttl = ttl;
        self
    }

    /// Sets `retry` for locks that don't set it themselves. Default: 0.
    pub fn retry(mut self, retry: u32) -> Self {
        self.defaults.retry = retry;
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

    /// Sets how long to wait for an answer from the server. Default: 1 s. It is never more than a third of the lock's `ttl`.
    pub fn command_timeout(mut self, timeout: Duration) -> Self {
        self.defaults.command_timeout = timeout;
        self
    }

    /// Sets how long to wait for a connection. Default: the `connect_timeout` of a PostgreSQL URL, or 2 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = Some(timeout);
        self
    }

    /// Sets the certificate authorities that distlock trusts, as a PEM text. They replace those of your system. Needs the Cargo
    /// feature `tls`.
    ///
    /// They are for URLs with TLS, such as `rediss://`, and count for sentinels and servers.
    ///
    /// # Errors
    ///
    /// [`build`](Self::build) fails with [`LockError::InvalidOption`] if the text has no certificate, if one can't be used, or if
    /// the URL asks for no TLS.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::LockManager;
    ///
    /// # async fn connect() -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = LockManager::builder().url("rediss://10.0.0.1").root_certificates(std::fs::read("ca.pem")?);
    /// let locks = builder.build().await?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "tls")]
    pub fn root_certificates(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.settings.certificates.roots = Some(pem.into());
        self
    }

    /// Sets the certificate and the private key by which the store recognises your service, both as PEM texts. Needs the Cargo
    /// feature `tls`.
    ///
    /// Redis asks for them if it has `tls-auth-clients yes`. Put intermediate certificates behind your own one. They are for URLs
    /// with TLS, such as `rediss://`, and count for sentinels and servers.
    ///
    /// # Errors
    ///
    /// [`build`](Self::build) fails with [`LockError::InvalidOption`] if the texts can't be used or don't belong together, or if
    /// the URL asks for no TLS.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::LockManager;
    ///
    /// # async fn connect() -> Result<(), Box<dyn std::error::Error>> {
    /// let (certificate, key) = (std::fs::read("client.pem")?, std::fs::read("client.key")?);
    /// let builder = LockManager::builder().url("rediss://10.0.0.1").client_certificate(certificate, key);
    /// let locks = builder.build().await?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "tls")]
    pub fn client_certificate(mut self, certificate_pem: impl Into<Vec<u8>>, key_pem: impl Into<Vec<u8>>) -> Self {
        self.settings.certificates.client = Some((certificate_pem.into(), key_pem.into()));
        self
    }

    /// Sets how many replicas must have a lock before it counts as held, so that a failover loses fewer locks. Default: 0.
    ///
    /// The replicas have the [command timeout](Self::command_timeout) to confirm the lock. If too few of them do, distlock gives
    /// the lock back, and the attempt has failed. With `retry` or `wait`, the call goes on. Each lock costs one more round trip,
    /// and the Redis user needs the right `+wait`.
    ///
    /// A failover can still lose a lock:
    ///
    /// - A replica that doesn't have the lock can be promoted, unless you ask for all replicas.
    /// - Renewals aren't confirmed. So a lock may end early on a replica that lags behind.
    /// - A replica confirms what it has in memory, and not what it has on its disk.
    ///
    /// # Errors
    ///
    /// [`build`](Self::build) fails with [`LockError::InvalidOption`] for `memory://`, for several independent servers, and for a
    /// store of your own.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::LockManager;
    ///
    /// # async fn connect() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::builder().url("redis-sentinel://10.0.0.1,10.0.0.2#locks").replica_acks(1).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn replica_acks(mut self, replicas: u32) -> Self {
        self.settings.replica_acks = replicas;
        self
    }

    /// Turns off one warning about the settings of Redis. Call it again for each further one.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockManager, ServerCheck};
    ///
    /// // This Redis saves no data on purpose, so there is no need for a warning at each start.
    /// let builder = LockManager::builder().url("redis://127.0.0.1").skip_check(ServerCheck::Persistence);
    /// ```
    pub fn skip_check(mut self, check: ServerCheck) -> Self {
        self.settings.skipped_checks.push(check);
        self
    }

    /// Calls `listener` for everything that happens to locks. Use it to react to events in your own code.
    ///
    /// The listener runs on a thread of its own, so no lock waits for it. While it is slow, up to 4,096 events wait. Further
    /// events are left out, and [`LockEvent::missed`] counts them. If the listener panics, distlock logs one warning and goes on
    /// with the next event.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockEventKind, LockManager};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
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

    /// Sets whether the span of a call contains the key. Default: `false`. Keys are made of arguments, which may be personal
    /// data.
    ///
    /// For the events of the log, use [`keys_in_events`](Self::keys_in_events).
    pub fn keys_in_spans(mut self, keys_in_spans: bool) -> Self {
        self.shown_keys.in_spans = keys_in_spans;
        self
    }

    /// Sets whether the events of the log contain the key. Default: `true`. A key such as `subscriber:<email>` is personal data.
    ///
    /// With `false`, the log shows a hash in place of the key. The hash hides the key from readers of the log, but not from
    /// somebody who guesses keys and hashes them. A [`LockError`] still names its key.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::builder().url("memory://").keys_in_events(false).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn keys_in_events(mut self, keys_in_events: bool) -> Self {
        self.shown_keys.in_events = keys_in_events;
        self
    }

    /// Connects to the server, and returns the lock manager.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidOption`] if an option has a value that can't be used.
    /// - [`LockError::Store`] if the store can't be reached within the connect timeout. The text names the address and the reason.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, everything that it has started ends by itself.
    pub async fn build(self) -> Result<LockManager, LockError> {
        self.defaults.check()?;
        self.settings.connect_timeout.map_or(Ok(()), |timeout| check_timeout("connect_timeout", timeout))?;
        let store = self.source.open(&self.settings)?;
        let owner = self.owner.unwrap_or_else(default_owner);
        check_owner(&owner)?;
        let listener = self.listener.map(Listener::start).transpose().map_err(|error| LockError::Store {
            operation: "start the listener's thread".to_owned(),
            attempts: 1,
            source: StoreError::permanent(error.to_string()),
        })?;
        let engine = Arc::new(Engine::new(store, &owner, self.defaults).observed(listener, self.shown_keys));
        engine.connect().await?;
        Ok(LockManager { engine })
    }
}

impl fmt::Debug for LockManagerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A URL, a client and a certificate may have a secret in them.
        let LockManagerBuilder { owner, defaults, shown_keys, .. } = self;
        f.debug_struct("LockManagerBuilder")
            .field("owner", owner)
            .field("defaults", defaults)
            .field("shown_keys", shown_keys)
            .finish_non_exhaustive()
    }
}

fn check_owner(owner: &str) -> Result<(), LockError> {
    if owner.is_empty() || owner.len() > 256 || owner.chars().any(char::is_control) {
        return Err(invalid("owner", "it must have from 1 to 256 bytes and no control characters"));
    }
    Ok(())
}
