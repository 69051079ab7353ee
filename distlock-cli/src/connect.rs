//! From the options to a lock manager.

use std::path::Path;

use distlock::{LockManager, LockManagerBuilder};

use crate::arguments::{Store, duration, prefix};
use crate::failure::{Failure, USAGE, note};
use crate::variables::{option_or, path_or};

impl Store {
    pub(crate) async fn connect(&self) -> Result<LockManager, Failure> {
        Ok(self.builder()?.build().await?)
    }

    pub(crate) fn url(&self) -> Result<String, Failure> {
        let unset = || Failure::with(USAGE, "no store is set; pass `--url redis://host`, or set DISTLOCK_URL");
        let url = option_or(self.url.as_ref(), "DISTLOCK_URL", str::parse)?;
        url.filter(|url| !url.trim().is_empty()).ok_or_else(unset)
    }

    pub(crate) fn builder(&self) -> Result<LockManagerBuilder, Failure> {
        let mut builder = LockManager::builder().url(self.url()?);
        if let Some(prefix) = option_or(self.prefix.as_ref(), "DISTLOCK_STORE_PREFIX", prefix)? {
            if prefix.is_empty() {
                note("warning: `--store-prefix` is empty, so services with the default prefix `lock:` aren't excluded");
            }
            builder = builder.prefix(prefix);
        }
        if let Some(acks) = option_or(self.replica_acks.as_ref(), "DISTLOCK_REPLICA_ACKS", str::parse)? {
            builder = builder.replica_acks(acks);
        }
        if let Some(owner) = option_or(self.owner.as_ref(), "DISTLOCK_OWNER", str::parse)? {
            builder = builder.owner(owner);
        }
        if let Some(timeout) = option_or(self.timeout.as_ref(), "DISTLOCK_TIMEOUT", duration)? {
            builder = builder.connect_timeout(timeout).command_timeout(timeout);
        }
        if let Some(file) = path_or(self.cacert.as_ref(), "DISTLOCK_CACERT") {
            builder = builder.root_certificates(read(&file)?);
        }
        match (path_or(self.cert.as_ref(), "DISTLOCK_CERT"), path_or(self.cert_key.as_ref(), "DISTLOCK_CERT_KEY")) {
            (Some(certificate), Some(key)) => Ok(builder.client_certificate(read(&certificate)?, read(&key)?)),
            (None, None) => Ok(builder),
            _ => Err(Failure::with(USAGE, "`--cert` and `--cert-key` belong together, and one of them is missing")),
        }
    }
}

/// The error doesn't quote the path, which may be a pasted key.
fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    let unreadable = |error| format!("a file of `--cacert`, `--cert` or `--cert-key` can't be read: {error}");
    std::fs::read(file).map_err(|error| Failure::with(USAGE, unreadable(error)))
}
