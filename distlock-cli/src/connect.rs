//! From the options to a lock manager.

use std::path::Path;

use distlock::{LockManager, LockManagerBuilder};

use crate::arguments::Store;
use crate::failure::{Failure, USAGE};

impl Store {
    pub(crate) async fn connect(&self) -> Result<LockManager, Failure> {
        Ok(self.builder()?.build().await?)
    }

    pub(crate) fn builder(&self) -> Result<LockManagerBuilder, Failure> {
        let unset = || Failure::with(USAGE, "no store is set; pass `--url redis://host`, or set DISTLOCK_URL");
        let mut builder =
            LockManager::builder().url(self.url.as_ref().filter(|url| !url.trim().is_empty()).ok_or_else(unset)?);
        if let Some(prefix) = &self.prefix {
            builder = builder.prefix(prefix);
        }
        if let Some(acks) = self.replica_acks {
            builder = builder.replica_acks(acks);
        }
        if let Some(owner) = &self.owner {
            builder = builder.owner(owner);
        }
        if let Some(timeout) = self.timeout {
            builder = builder.connect_timeout(timeout).command_timeout(timeout);
        }
        if let Some(file) = &self.cacert {
            builder = builder.root_certificates(read(file)?);
        }
        match (&self.cert, &self.cert_key) {
            (Some(certificate), Some(key)) => Ok(builder.client_certificate(read(certificate)?, read(key)?)),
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
