//! The builder's settings for its store.

use std::error::Error;
#[cfg(feature = "tls-no-provider")]
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::LockManagerBuilder;
use crate::base::erased::boxed;
#[cfg(feature = "tls-no-provider")]
use crate::builtin::Pem;
use crate::builtin::{Credentials, CredentialsProvider, KeyLayout, ServerCheck};
#[cfg(doc)]
use crate::{LockError, LockManager};

/// # Key prefix and schema
impl LockManagerBuilder {
    /// Sets the prefix of the keys on Redis, etcd, MySQL and files. Services that share a server
    /// need different prefixes, or they share their locks.
    ///
    /// On Redis and etcd, the default is `lock:`. In Redis, the lock `order:42` then is the key
    /// `lock:{order:42}`, and braces aren't allowed. PostgreSQL, ZooKeeper and Kubernetes refuse
    /// this setting: write `?prefix=` in their URL.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.given.prefix = Some(prefix.into());
        self
    }

    /// Sets the names of locks in Redis. Default: [`KeyLayout::Tagged`]. In a URL, write
    /// `?keys=bare`.
    ///
    /// With [`KeyLayout::Bare`], a lock is at exactly `<prefix><key>`. So distlock can share it with
    /// code that uses `SET NX`, also during a rolling deployment. The [`prefix`](Self::prefix) still
    /// defaults to `lock:`, so set it to that of your keys, or to an empty text.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::{KeyLayout, LockManager};
    ///
    /// # async fn connect() -> Result<(), distlock::LockError> {
    /// let builder = LockManager::builder().url("redis://127.0.0.1");
    /// let locks = builder.keys(KeyLayout::Bare).prefix("").build().await?;
    /// let guard = locks.lock("order:42").acquire().await?; // excludes `SET order:42 .. NX`
    /// # Ok(()) }
    /// ```
    pub fn keys(mut self, layout: KeyLayout) -> Self {
        self.given.keys = Some(layout);
        self
    }

    /// Sets the schema of the tables in PostgreSQL. Default: `public`. Services that share a
    /// database need different schemas, or they share their locks. [`LockManager::migrate`] creates
    /// the schema, if there is none. Needs the Cargo feature `postgres`.
    #[cfg(feature = "postgres")]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.given.schema = Some(schema.into());
        self
    }
}

/// # Connections and credentials
impl LockManagerBuilder {
    /// Sets how long to wait for each answer while connecting. Default: the `connect_timeout` of a
    /// PostgreSQL URL, or 3 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.given.connect_timeout = Some(timeout);
        self
    }

    /// Sets how many PostgreSQL connections the calls of one Tokio runtime may use. Default: 2.
    /// Range: 1 to 1,000. Needs the Cargo feature `postgres`.
    ///
    /// Concurrent calls share statements, so they need few. Two runtimes get a pool of this size,
    /// and all further ones share a pool of twice the size. Renewals and other background work use
    /// half the size, but at least two, and notifications use one. So the default allows 5
    /// connections with one runtime, and 11 with any number.
    ///
    /// Idle connections are closed. If the server refuses a further connection, requests queue for
    /// the open ones.
    #[cfg(feature = "postgres")]
    pub fn pool_size(mut self, connections: usize) -> Self {
        self.given.pool_size = Some(connections);
        self
    }

    /// Asks `callback` for the login before each new connection, for passwords that rotate: AWS
    /// IAM, Microsoft Entra, Vault. Open connections stay. Sentinels keep the login of the URL.
    ///
    /// The callback also runs on the watchdog's runtime, so it must not block its thread. It has
    /// three quarters of the [connect timeout](Self::connect_timeout). During an outage it runs
    /// several times a second, so cache what is costly. Its error counts as an outage of the store,
    /// and its text appears in the log.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::{Credentials, LockManager};
    ///
    /// # async fn access_token() -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn connect() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::builder()
    ///     .url("rediss://locks@redis.internal")
    ///     .credentials(|| async { Ok(Credentials::password(access_token().await?)) })
    ///     .build()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn credentials<F>(mut self, callback: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Credentials, Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        self.store.credentials = CredentialsProvider(Some(Arc::new(move || boxed(callback()))));
        self
    }
}

/// # TLS
impl LockManagerBuilder {
    /// Sets the certificate authorities that distlock trusts, as a PEM text. They replace those of
    /// your system. Needs the Cargo feature `tls`.
    ///
    /// They are for URLs with TLS, such as `rediss://`, and count for sentinels and servers.
    ///
    /// # Errors
    ///
    /// [`build`](Self::build) fails with [`LockError::InvalidOption`] if the text has no
    /// certificate, if one can't be used, or if the URL asks for no TLS.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::LockManager;
    ///
    /// # async fn connect() -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = LockManager::builder()
    ///     .url("rediss://10.0.0.1")
    ///     .root_certificates(std::fs::read("ca.pem")?);
    /// let locks = builder.build().await?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "tls-no-provider")]
    pub fn root_certificates(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.given.cacert = Some(Pem::text("root_certificates", pem.into()));
        self
    }

    /// Sets the certificate and the private key by which the store recognises your service, both as
    /// PEM texts. Needs the Cargo feature `tls`.
    ///
    /// Redis asks for them if it has `tls-auth-clients yes`. Put intermediate certificates behind
    /// your own one. They are for URLs with TLS, such as `rediss://`, and count for sentinels and
    /// servers.
    ///
    /// # Errors
    ///
    /// [`build`](Self::build) fails with [`LockError::InvalidOption`] if the texts can't be used or
    /// don't belong together, or if the URL asks for no TLS.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::LockManager;
    ///
    /// # async fn connect() -> Result<(), Box<dyn std::error::Error>> {
    /// let certificate = std::fs::read("client.pem")?;
    /// let key = std::fs::read("client.key")?;
    /// let builder = LockManager::builder()
    ///     .url("rediss://10.0.0.1")
    ///     .client_certificate(certificate, key);
    /// let locks = builder.build().await?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "tls-no-provider")]
    pub fn client_certificate(
        mut self,
        certificate_pem: impl Into<Vec<u8>>,
        key_pem: impl Into<Vec<u8>>,
    ) -> Self {
        self.given.cert = Some(Pem::text("client_certificate", certificate_pem.into()));
        self.given.cert_key = Some(Pem::text("client_certificate", key_pem.into()));
        self
    }

    /// Does the same as [`root_certificates`](Self::root_certificates) with a file of up to 4 MiB.
    /// Each new connection reads it again, so you can rotate it. While it can't be used, the old
    /// certificates stay.
    #[cfg(feature = "tls-no-provider")]
    pub fn root_certificates_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.given.cacert = Some(Pem::file("root_certificates", "root_certificates", path));
        self
    }

    /// Does the same as [`client_certificate`](Self::client_certificate) with files, which you can
    /// rotate in the same way.
    #[cfg(feature = "tls-no-provider")]
    pub fn client_certificate_files(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.given.cert = Some(Pem::file(
            "client_certificate",
            "client_certificate",
            certificate,
        ));
        self.given.cert_key = Some(Pem::file("client_key", "client_key", key));
        self
    }
}

/// # Replication and server checks
impl LockManagerBuilder {
    /// Sets how many replicas must have a lock before it counts as held, so that a failover loses
    /// fewer locks. Default: 0.
    ///
    /// The replicas have the [command timeout](Self::command_timeout) to confirm the lock. If too
    /// few of them do, distlock gives the lock back, and the attempt has failed. With `retry` or
    /// `wait`, the call goes on. Each lock costs one more round trip, and the Redis user needs the
    /// right `+wait`.
    ///
    /// A failover can still lose a lock:
    ///
    /// - A replica that doesn't have the lock can be promoted, unless you ask for all replicas.
    /// - Renewals normally aren't confirmed, so a lock may expire early on a replica that lags behind.
    ///   With Sentinel, they are confirmed while most sentinels don't answer, which stops a holder
    ///   that is cut off together with the old primary.
    /// - A replica confirms what it has in memory, and not what it has on its disk.
    ///
    /// # Errors
    ///
    /// [`build`](Self::build) fails with [`LockError::InvalidOption`] for `memory://`, for several
    /// independent servers, and for a store of your own.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use distlock::LockManager;
    ///
    /// # async fn connect() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::builder()
    ///     .url("redis-sentinel://10.0.0.1,10.0.0.2#locks")
    ///     .replica_acks(1)
    ///     .build().await?;
    /// # Ok(()) }
    /// ```
    pub fn replica_acks(mut self, replicas: u32) -> Self {
        self.given.replica_acks = Some(replicas);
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
    /// let builder = LockManager::builder()
    ///     .url("redis://127.0.0.1")
    ///     .skip_check(ServerCheck::Persistence);
    /// ```
    pub fn skip_check(mut self, check: ServerCheck) -> Self {
        self.store.skipped_checks.push(check);
        self
    }
}
