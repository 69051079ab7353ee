//! The file store's [`Backend`] on Unix.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{fmt, io};

use tracing::warn;

use super::folder::Folder;
use super::tree::Tree;
use super::written::Written;
use super::{diagnose, envelope, explain, is_full, layout};
use crate::base::clock::unix_micros;
use crate::base::sync::Mutex;
use crate::builtin::hazard::Hazard;
use crate::builtin::record::backend::{Backend, Change, Found, Page, Search, damaged};
use crate::builtin::{Result, ServerCheck};
use crate::store::{Finding, StoreError};

/// The number of cached files at which the cache is emptied.
const MAX_CACHED_FILES: usize = 4_096;

/// The size above which a file isn't cached.
const MAX_CACHED_BYTES: usize = 1_024;

/// The [`Backend`]. It calls [`Folder`], and converts its I/O errors.
pub(super) struct Files {
    folder: Arc<Folder>,
    /// Ensures that the file system warning is logged only once.
    warning: Once,
    /// The checks that the application has turned off.
    skipped: Vec<ServerCheck>,
    /// The error for at-most-once calls, if `connect` has found an unsafe file system.
    refusal: Mutex<Option<StoreError>>,
    /// The contents of the files that this process recently read or wrote, which let a write skip
    /// the initial read. A stale entry is harmless, because the write compares the bytes.
    cache: Mutex<HashMap<String, Vec<u8>>>,
}

impl Files {
    pub(super) fn new(root: PathBuf, prefix: &str) -> Files {
        Files {
            folder: Arc::new(Folder::new(Tree::new(root, prefix))),
            warning: Once::new(),
            skipped: Vec::new(),
            refusal: Mutex::default(),
            cache: Mutex::default(),
        }
    }

    pub(super) fn skipping(mut self, checks: &[ServerCheck]) -> Files {
        self.skipped = checks.to_vec();
        self
    }

    /// Caches the contents of a key's file. `None` means that the file doesn't exist.
    fn remember(&self, key: &str, file: Option<&[u8]>) {
        let mut cache = self.cache.lock();
        if cache.len() == MAX_CACHED_FILES {
            cache.clear();
        }

        match file.filter(|file| file.len() <= MAX_CACHED_BYTES) {
            Some(file) => cache.insert(key.to_owned(), file.to_vec()),
            None => cache.remove(key),
        };
    }

    /// Reopens any spare file descriptors that a request used up, and adds `path` to the request's
    /// error.
    fn finish<T>(&self, result: io::Result<T>, path: impl FnOnce(&Folder) -> PathBuf) -> Result<T> {
        self.folder.tree.refill_spares();
        result.map_err(|error| explain(&path(&self.folder), &error))
    }
}

impl Backend for Files {
    /// The bytes of the file. Identical bytes mean identical state, so a step doesn't need to keep
    /// the file open between its read and its write.
    type Version = Vec<u8>;
    /// The number of a subfolder.
    type Cursor = u8;

    /// File operations that usually hit the page cache run directly on the store's threads, because
    /// switching threads would take longer.
    const MAY_BLOCK: bool = true;

    /// A release also deletes the call's mark. The extra write needs no round trip, because the
    /// files are on this machine.
    const DELETES_MARKS: bool = true;

    async fn connect(&self) -> Result<()> {
        let root = |folder: &Folder| folder.tree.root.clone();
        self.finish(self.folder.tree.root().map(drop), root)?;

        let risk = diagnose::risk(&self.folder.tree.root);
        // Skip the sync test on a local disk. Syncing is known to work there, and the test would
        // make every startup wait for the disk.
        self.finish(self.folder.connect(risk.is_some()), root)?;

        let hazard = risk.as_ref().and_then(diagnose::hazard);
        *self.refusal.lock() = Hazard::refusal(hazard.as_slice(), &self.skipped).err();

        if let Some(Finding { found, fix, .. }) = risk {
            self.warning
                .call_once(|| warn!(target: "distlock", advice = fix, "{found}"));
        }
        Ok(())
    }

    fn is_known_durable(&self) -> bool {
        self.refusal.lock().is_none()
    }

    async fn check_durability(&self, _: Duration) -> Result<()> {
        self.refusal.lock().clone().map_or(Ok(()), Err)
    }

    async fn ping(&self) -> Result<()> {
        self.finish(self.folder.ping().await, |folder| folder.tree.records())
    }

    /// A key that isn't in the cache is assumed to have no file.
    fn guess(&self, key: &str) -> Option<Found<Vec<u8>>> {
        let record = match self.cache.lock().get(key) {
            Some(file) => Some((envelope::unwrap(key, file)?.to_owned(), file.clone())),
            None => None,
        };
        let now = unix_micros();
        Some(Found { record, now })
    }

    async fn get(&self, key: &str) -> Result<Found<Vec<u8>>> {
        let found = self.finish(self.folder.get(key).await, |folder| folder.path(key))?;
        let found = found.ok_or_else(|| damaged(&self.locate(key)))?;
        self.remember(key, found.record.as_ref().map(|(_, file)| &file[..]));
        Ok(found)
    }

    async fn put_if(&self, key: &str, old: Option<Vec<u8>>, change: Change) -> Result<bool> {
        let path = |folder: &Folder| folder.path(key);
        let new = envelope::wrap(key, &change);

        // Caching before the write is safe, because after a conflict, the record store rereads the
        // file and corrects the cache.
        self.remember(key, new.as_deref().map(str::as_bytes));

        // If the disk is full, delete a record that only stores a fencing token, so that `forget`
        // and releases free up space. Tokens are based on the time, so they keep increasing unless
        // the clock is set back.
        let to_delete = change.is_only_token.then(|| old.clone());
        let mut written = self.folder.put_if(key, old, new, &change).await;
        if let Some(old) = to_delete
            && written.as_ref().is_err_and(is_full)
        {
            self.remember(key, None);
            written = self.folder.put_if(key, old, None, &change).await;
        }

        match self.finish(written, path)? {
            Written::Conflict => Ok(false),
            Written::Done => Ok(true),
            // Other processes can already see the record, so the error must say that the write may
            // have happened. Otherwise, nobody would release a lock that the write granted.
            Written::Unsynced(error) => self
                .finish(Err(error), path)
                .map_err(StoreError::after_unanswered),
        }
    }

    async fn keys(&self, search: Search, from: Option<u8>) -> Result<Page<u8>> {
        let (scan, next) = layout::page(search, from);
        let keys = self
            .folder
            .off_thread(move |folder| folder.keys(scan))
            .await;
        let keys = self.finish(keys, |folder| folder.tree.subfolder_path(scan.number))?;
        Ok((keys, next))
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.folder
            .off_thread(|folder| Ok(diagnose::diagnose(&folder.tree)))
            .await
            .unwrap_or_else(|error| vec![diagnose::unchecked(&error)])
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
