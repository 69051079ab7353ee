//! The `file://` store, for the processes of one machine: a record [`Backend`] with one file for
//! each key.
//!
//! `folder` has the compare-and-swap, `tree` the directories and their permissions, `disk` the
//! threads that wait for `fsync`, and `envelope` the first line of a file.

mod folder;
mod tree;
mod disk;
mod envelope;
mod diagnose;
#[cfg(fuzzing)]
pub(super) mod fuzz;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::{fmt, io};

use rustix::io::Errno;
use tracing::warn;

use self::folder::Folder;
use self::tree::Tree;
use super::config::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, SkipCheck};
use super::config::StoreConfig;
use super::net::url::decoded;
use super::paste;
use super::record::backend::{Backend, Change, Found, Page, Search, damaged};
use super::record::store::RecordStore;
use crate::LockError;
use crate::error::invalid;
use crate::store::{Finding, Store, StoreError};
use crate::stores::Result;

/// Makes a store. Nothing is created before the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check(
        "`file://`",
        &[Prefix, ConnectTimeout],
        &[Credentials, PoolSize, SkipCheck],
    )?;
    let root = path(config.url())?;
    let folder = Folder::new(Tree::new(root, config.short_prefix()?));
    Ok(Arc::new(RecordStore::new(
        Files {
            folder: Arc::new(folder),
            warning: Once::new(),
        },
        config.connect_timeout(),
    )?))
}

/// Returns the absolute path that a `file://` URL names.
fn path(url: &str) -> Result<PathBuf, LockError> {
    let location = url.split_once("://").map_or("", |(_, location)| location);
    let location = location.strip_prefix("localhost").unwrap_or(location);
    if location.contains(['?', '#']) {
        return Err(invalid(
            "url",
            "`file://` takes only `?prefix=`; in its path, write `?` as `%3F` and `#` as `%23`",
        ));
    }
    // With a relative path, processes in different working directories wouldn't exclude each other.
    if !location.starts_with('/') {
        return Err(invalid(
            "url",
            "`file://` needs an absolute path, and so three slashes, as in \
             `file:///var/lib/shop/locks`",
        ));
    }
    paste::check_path(location)?;
    decoded(location).map(PathBuf::from)
}

/// The [`Backend`]. It calls [`Folder`], and converts its I/O errors.
struct Files {
    folder: Arc<Folder>,
    /// Limits the warning about the file system to one.
    warning: Once,
}

impl Files {
    /// Ends a request: reopens the spare file descriptors that the request has used up, and adds
    /// `path` to its error.
    fn finish<T>(&self, result: io::Result<T>, path: impl FnOnce(&Folder) -> PathBuf) -> Result<T> {
        self.folder.tree.refill_spares();
        result.map_err(|error| explain(&path(&self.folder), &error))
    }
}

impl Backend for Files {
    /// The bytes of the file. Files with the same bytes are the same state, so a step needs no open
    /// descriptor between its read and its write.
    type Version = Vec<u8>;
    /// The number of a subfolder.
    type Cursor = u8;

    /// File operations that usually hit the page cache run on the store's thread, since a switch of
    /// threads would take longer.
    const MAY_BLOCK: bool = true;

    async fn connect(&self) -> Result<()> {
        let root = |folder: &Folder| folder.tree.root.clone();
        self.finish(self.folder.tree.root().map(drop), root)?;
        let risk = diagnose::risk(&self.folder.tree.root);
        // A local disk can sync, and trying it would make each start wait for the disk.
        self.finish(self.folder.connect(risk.is_some()), root)?;
        if let Some(Finding { found, fix, .. }) = risk {
            self.warning
                .call_once(|| warn!(target: "distlock", advice = fix, "{found}"));
        }
        Ok(())
    }

    async fn ping(&self) -> Result<()> {
        self.finish(self.folder.ping().await, |folder| folder.tree.records())
    }

    async fn get(&self, key: &str) -> Result<Found<Vec<u8>>> {
        self.finish(self.folder.get(key).await, |folder| folder.path(key))?
            .ok_or_else(|| damaged(&self.locate(key)))
    }

    async fn put_if(&self, key: &str, old: Option<Vec<u8>>, change: Change) -> Result<bool> {
        let path = |folder: &Folder| folder.path(key);
        let swapped = self.folder.put_if(key, old.as_deref(), &change).await;
        let Some(synced) = self.finish(swapped, path)? else {
            return Ok(false);
        };
        // The record is in place even if the sync has failed, so the error must say that the write
        // may have happened.
        self.finish(synced, path)
            .map_err(StoreError::after_unanswered)?;
        Ok(true)
    }

    async fn keys(&self, search: Search, from: Option<u8>) -> Result<Page<u8>> {
        // A sweep starts at a random subfolder and wraps around, because a short-lived process
        // sweeps only one.
        let number = match search {
            Search::Expired => from.unwrap_or_else(|| fastrand::u8(..)),
            Search::Held => from.unwrap_or(0),
        };
        let next = match search {
            Search::Expired => Some(number.wrapping_add(1)),
            Search::Held => number.checked_add(1),
        };
        let keys = self
            .folder
            .off_thread(move |folder| folder.keys(number, search))
            .await;
        let keys = self.finish(keys, |folder| folder.tree.subfolder_path(number))?;
        Ok((keys, next))
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.folder
            .off_thread(|folder| Ok(diagnose::diagnose(&folder.tree)))
            .await
            .unwrap_or_default()
    }

    fn locate(&self, key: &str) -> String {
        format!("the file `{}`", self.folder.path(key).display())
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the folder `{}`", self.folder.tree.records().display())
    }
}

/// Converts an I/O error into a transient or permanent store error, with advice.
fn explain(path: &Path, error: &io::Error) -> StoreError {
    use io::ErrorKind::{
        InvalidFilename, InvalidInput, IsADirectory, NotADirectory, PermissionDenied,
        QuotaExceeded, ReadOnlyFilesystem, StorageFull, Unsupported,
    };

    let text = format!("`{}` can't be used: {error}", path.display());
    match error.kind() {
        StorageFull | QuotaExceeded => {
            StoreError::transient(format!("{text}; free some space on this disk"))
        }
        PermissionDenied | ReadOnlyFilesystem => StoreError::permanent(format!(
            "{text}; this user must be able to write in the folder and below it, and to enter its \
             parents"
        )),
        InvalidFilename | InvalidInput | IsADirectory | NotADirectory | Unsupported => {
            StoreError::permanent(text)
        }
        _ if Errno::from_io_error(error) == Some(Errno::LOOP) => StoreError::permanent(format!(
            "{text}; distlock follows no symbolic link inside its folder"
        )),
        _ => StoreError::transient(text),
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
