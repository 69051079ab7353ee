//! Keeps locks in a folder, for the processes of one machine.

mod folder;
mod tree;
mod envelope;
mod diagnose;
#[cfg(fuzzing)]
pub(super) mod fuzz;

use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use self::folder::Folder;
use self::tree::Tree;
use super::config::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, SkipCheck};
use super::config::StoreConfig;
use super::net::url::decoded;
use super::record::backend::{Backend, Change, Found, Page, Reply, Search};
use super::record::store::RecordStore;
use crate::LockError;
use crate::error::invalid;
use crate::store::{Finding, Store, StoreError};

/// Makes a store. Nothing is created before the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check("`file://`", &[Prefix, ConnectTimeout], &[Credentials, PoolSize, SkipCheck])?;
    let root = path(config.url())?;
    let folder = Folder::new(Tree::new(root, config.short_prefix()?));
    Ok(Arc::new(RecordStore::new(Files(Arc::new(folder)), config.connect_timeout())?))
}

fn path(url: &str) -> Result<PathBuf, LockError> {
    let location = url.split_once("://").map_or("", |(_, location)| location);
    let location = location.strip_prefix("localhost").unwrap_or(location);
    if location.contains(['?', '#']) {
        return Err(invalid(
            "url",
            "`file://` takes only `?prefix=`; in its path, write `?` as `%3F` and `#` as `%23`",
        ));
    }
    // Processes with different working directories would exclude nobody.
    if !location.starts_with('/') {
        return Err(invalid(
            "url",
            "`file://` needs an absolute path, and so three slashes, as in `file:///var/lib/shop/locks`",
        ));
    }
    decoded(location).map(PathBuf::from)
}

struct Files(Arc<Folder>);

impl Files {
    /// A disk may stall, so no I/O runs on the thread that all steps share.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Folder) -> Reply<T> + Send + 'static) -> Reply<T> {
        let folder = self.0.clone();
        tokio::task::spawn_blocking(move || work(&folder))
            .await
            .map_err(|error| StoreError::unanswered(error.to_string()))?
    }
}

impl Backend for Files {
    /// While the file is open, no other one can get its inode.
    type Version = File;
    /// The number of a subfolder.
    type Cursor = u8;

    async fn connect(&self) -> Reply<()> {
        self.blocking(Folder::connect).await
    }

    async fn ping(&self) -> Reply<()> {
        self.blocking(Folder::ping).await
    }

    async fn get(&self, key: &str) -> Reply<Found<File>> {
        let key = key.to_owned();
        self.blocking(move |folder| folder.get(&key)).await
    }

    async fn put_if(&self, key: &str, old: Option<File>, change: Change) -> Reply<bool> {
        let key = key.to_owned();
        self.blocking(move |folder| folder.put_if(&key, old, &change)).await
    }

    async fn keys(&self, search: Search, from: Option<u8>) -> Reply<Page<u8>> {
        // A process that ends soon sweeps only one page.
        let number = from.unwrap_or_else(|| if search == Search::Expired { fastrand::u8(..) } else { 0 });
        let next = if search == Search::Expired { Some(number.wrapping_add(1)) } else { number.checked_add(1) };
        Ok((self.blocking(move |folder| folder.keys(number, search)).await?, next))
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.blocking(|folder| Ok(diagnose::file_system(&folder.tree.root))).await.into_iter().collect()
    }

    fn locate(&self, key: &str) -> String {
        self.0.locate(key)
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the folder `{}`", self.0.tree.records().display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_are_taken() {
        for (url, expected) in [
            ("file:///var/locks", Some("/var/locks")),
            ("FILE://localhost/my locks/a%3Fb@c", Some("/my locks/a?b@c")),
            ("file://var/locks", None),
            ("file://./locks", None),
            ("file://~/locks", None),
            ("file://", None),
            ("file:///locks?mode=600", None),
        ] {
            assert_eq!(path(url).ok(), expected.map(PathBuf::from), "{url}");
        }
    }
}
