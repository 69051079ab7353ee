//! Credentials supplied by an application callback, so that they can rotate while the process runs.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::base::redact::redact_urls;
use crate::base::task::spawn_with_output;
use crate::store::{Boxed, StoreError};

/// How long a slow callback may keep running after the connect timeout.
const OVERTIME: Duration = Duration::from_secs(30);

/// The login details returned by a
/// [`LockManagerBuilder::credentials`](crate::LockManagerBuilder::credentials) callback.
#[derive(Clone)]
pub struct Credentials {
    pub(crate) user: Option<String>,
    pub(crate) password: String,
}

impl Credentials {
    /// Creates credentials that replace both the user and the password in the URL.
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Credentials {
        Credentials {
            user: Some(user.into()),
            password: password.into(),
        }
    }

    /// Creates credentials that replace the password in the URL, but keep the URL's user.
    ///
    /// For example, use this function to log in with an access token.
    pub fn password(password: impl Into<String>) -> Credentials {
        Credentials {
            user: None,
            password: password.into(),
        }
    }

    /// Returns the user that a store should log in as, or `None` to use the one in the URL.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns the password that a store should log in with.
    pub fn expose_password(&self) -> &str {
        &self.password
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

type Callback =
    dyn Fn() -> Boxed<'static, Result<Credentials, Box<dyn Error + Send + Sync>>> + Send + Sync;

/// The application's `credentials` callback, if it has set one.
#[derive(Clone, Default)]
pub(crate) struct CredentialsProvider(pub(crate) Option<Arc<Callback>>);

impl CredentialsProvider {
    /// Fails if there is a callback, and one of the `hosts` is another machine. A store calls this
    /// if it wouldn't verify its server, and the user hasn't asked for that. The second argument has
    /// the URL parameters with which the user can choose.
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(crate) fn require_local<'a>(
        &self,
        mut hosts: impl Iterator<Item = &'a str>,
        [verified, unverified, unencrypted]: [&str; 3],
    ) -> Result<(), crate::LockError> {
        if self.0.is_none() || hosts.all(crate::store::is_loopback) {
            return Ok(());
        }

        let reason = format!(
            "the password from the `credentials` callback would be sent to a server that isn't \
             verified, so anyone who can intercept the connection could obtain it. Add `{verified}` \
             to the URL, and `cacert=<file>` if the server's certificate is from a private \
             authority. If you trust the network, add `{unverified}` instead, or `{unencrypted}` \
             to connect without TLS"
        );
        Err(crate::types::error::invalid("url", reason))
    }

    /// Runs the callback, or returns `None` if no callback is set. Failures are reported as
    /// transient, because a callback usually depends on another service.
    pub(crate) async fn fetch(
        &self,
        connect_timeout: Duration,
    ) -> Result<Option<Credentials>, StoreError> {
        let Some(callback) = self.0.clone() else {
            return Ok(None);
        };

        // Run the callback in a separate task to catch panics. The task also lets a slow callback
        // finish and fill its cache for the next connection attempt.
        let fetch = timeout(connect_timeout + OVERTIME, async move { callback().await });
        let task = spawn_with_output(&Handle::current(), fetch);

        // Time out before the caller does, because the caller's error wouldn't mention the
        // callback.
        let problem = match timeout(connect_timeout * 3 / 4, task).await {
            Ok(Ok(Ok(Ok(credentials)))) => return Ok(Some(credentials)),
            Ok(Ok(Ok(Err(error)))) => format!("failed: {}", redact_urls(&error.to_string())),
            Ok(Err(_)) => "panicked".to_owned(),
            Ok(Ok(Err(_))) | Err(_) => {
                format!(
                    "took too long; it must return within three quarters of the \
                     `connect_timeout` of {connect_timeout:?}"
                )
            }
        };
        Err(StoreError::transient(format!(
            "the `credentials` callback {problem}"
        )))
    }
}
