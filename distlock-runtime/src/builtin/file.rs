//! The `file://` store, which coordinates the processes on one machine.
//!
//! This store is a record backend that uses one file per key. `unix` and `windows` each implement
//! the backend, and share these modules:
//!
//! - `layout` names the files and folders.
//! - `envelope` reads and writes the first line of a file.
//! - `disk` provides threads for slow operations.
//! - `written` defines the outcome of a write.
//!
//! On Unix, `folder` implements compare-and-swap, and `tree` manages the directories and their
//! permissions.

mod url;
mod layout;
mod envelope;
mod disk;
mod written;
#[cfg(unix)]
mod unix;
#[cfg(unix)]
mod folder;
#[cfg(unix)]
mod tree;
#[cfg(unix)]
mod diagnose;
#[cfg(windows)]
mod windows;
#[cfg(windows)]
mod drive;
#[cfg(fuzzing)]
pub(super) mod fuzz;

use std::path::Path;
use std::sync::Arc;
use std::{env, io};

#[cfg(unix)]
use self::unix::Files;
#[cfg(windows)]
use self::windows::Files;
use super::config::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, SkipCheck};
use super::config::StoreConfig;
use super::record::store::RecordStore;
use crate::LockError;
use crate::store::{Finding, Store, StoreError};

/// Opens the store. Nothing is created on disk until the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check(
        "`file://`",
        &[Prefix, ConnectTimeout],
        &[Credentials, PoolSize, SkipCheck],
    )?;

    let root = url::path(config.url(), cfg!(windows))?;
    let files = Files::new(root.into(), config.short_prefix()?);
    #[cfg(unix)]
    let files = files.skipping(&config.skipped_checks);
    Ok(Arc::new(RecordStore::new(files, config.connect_timeout())?))
}

/// Warns if the root is in a temporary directory.
fn diagnose_location(root: &Path) -> Option<Finding> {
    let root = root.canonicalize().ok()?;
    let temporary = ["/tmp".into(), "/var/tmp".into(), env::temp_dir()];
    temporary
        .iter()
        .flat_map(|folder| folder.canonicalize())
        .find(|folder| root.starts_with(folder))?;

    let found = "locks are stored in a temporary directory, which the system may clear or make \
        private to each service";
    let fix = if cfg!(windows) {
        "stop all processes and move the directory, with its saved results, to `AppData\\Local`, \
         or to a place under `C:\\ProgramData` that every user who shares the locks can modify, \
         and then update the URL"
    } else {
        "stop all processes and move the directory, with its saved results, to `/var/lib` or \
         `~/.local/state`, and then update the URL"
    };
    Some(Finding::warning("persistence", found, fix))
}

/// Returns the error for a root that has disappeared. We fail instead of recreating the root, so
/// that the loss of its saved results doesn't go unnoticed.
fn root_is_gone() -> io::Error {
    io::Error::other(
        "the store's directory was deleted or unmounted, so all locks and saved results are \
         missing; restore the directory, or recreate it if you can accept that finished work may \
         run again",
    )
}

/// Turns the error `NotFound` into `None`.
fn existing<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Returns whether the disk has no free block or inode for our user.
fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Converts an I/O error into a transient or permanent store error, with advice.
fn explain(path: &Path, error: &io::Error) -> StoreError {
    use io::ErrorKind::{
        InvalidFilename, InvalidInput, IsADirectory, NotADirectory, PermissionDenied,
        ReadOnlyFilesystem, Unsupported,
    };

    let text = format!("`{}` can't be used: {error}", path.display());
    match error.kind() {
        _ if is_full(error) => {
            StoreError::transient(format!("{text}; free some space on this disk"))
        }
        PermissionDenied | ReadOnlyFilesystem => StoreError::permanent(format!(
            "{text}; the current user must be able to write to the store's directory and \
             everything in it, and to traverse its parent directories"
        )),
        InvalidFilename | InvalidInput | IsADirectory | NotADirectory | Unsupported => {
            StoreError::permanent(text)
        }
        #[cfg(unix)]
        _ if error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => {
            StoreError::permanent(format!(
                "{text}; distlock doesn't follow symbolic links inside the store's directory"
            ))
        }
        _ => StoreError::transient(text),
    }
}
