//! Compare-and-swap on files. A record is written under another name, and then put in place in one step. So a reader needs no lock, and
//! a process that is killed leaves the old record or the new one.
//!
//! A hard link creates a record, and fails if there is one. To replace or delete a record, a writer takes `flock` on the file that it has
//! read, and checks that this still has the name. A process that is paused just then blocks this one key.

use std::fmt::Write as _;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use sha2::{Digest, Sha256};

use super::envelope::{self, LONGEST_HEAD};
use crate::clock::unix_micros;
use crate::store::StoreError;
use crate::stores::record::backend::{Change, Found, Reply, Wanted, damaged};
use crate::task;

/// A record with the longest result and 10,000 holders has less than a quarter of this.
const LONGEST_FILE: u64 = 64 << 20;

/// After this many seconds, a temporary file is one that a killed process has left.
const ABANDONED: u64 = 3_600;

pub(super) struct Folder {
    /// That of the URL. Its owner and its permissions count for all below it.
    pub(super) root: PathBuf,
    /// The root, or the folder of a prefix in it.
    pub(super) records: PathBuf,
}

impl Folder {
    pub(super) fn path(&self, key: &str) -> PathBuf {
        let mut hash = String::new();
        Sha256::digest(key).iter().for_each(|byte| _ = write!(hash, "{byte:02x}"));
        self.records.join(hash.get(..2).unwrap_or_default()).join(&hash)
    }

    /// Creates the root if it is missing.
    pub(super) fn check(&self, writes: bool) -> Reply<()> {
        let root =
            self.create(&self.root).and_then(|()| self.root.metadata()).map_err(|error| explain(&self.root, &error))?;
        if !root.is_dir() || root.mode() & 0o002 != 0 {
            let root = self.root.display();
            return Err(StoreError::permanent(format!(
                "`{root}` must be a folder in which not every user may write; name a new folder, and distlock creates it"
            )));
        }
        if writes {
            self.temporary(&self.path(""), "ping").map_err(|error| explain(&self.records, &error))?;
        }
        Ok(())
    }

    pub(super) fn get(&self, key: &str) -> Reply<Found<File>> {
        let (path, now) = (self.path(key), unix_micros());
        let Some((bytes, file)) = read(&path, LONGEST_FILE)? else { return Ok(Found { record: None, now }) };
        let text = envelope::unwrap(key, &bytes).ok_or_else(|| damaged(&name(&path)))?;
        Ok(Found { record: Some((text.to_owned(), file)), now })
    }

    pub(super) fn put_if(&self, key: &str, old: Option<File>, change: &Change) -> Reply<bool> {
        let path = self.path(key);
        let new = change.row.as_ref().map(|row| self.temporary(&path, &envelope::wrap(key, row))).transpose();
        let is_swapped = new.and_then(|new| swap(&path, old, new.as_ref())).map_err(|error| explain(&path, &error))?;
        if is_swapped && change.is_durable {
            sync_parent(&path).map_err(|error| explain(&path, &error).after_unanswered())?;
        }
        Ok(is_swapped)
    }

    /// A file that can't be read is left out. The calls for its key get the error.
    pub(super) fn keys(&self, subfolder: u8, wanted: Wanted) -> Reply<Vec<String>> {
        let (subfolder, now) = (self.records.join(format!("{subfolder:02x}")), unix_micros());
        let Some(entries) = existing(fs::read_dir(&subfolder)).map_err(|error| explain(&subfolder, &error))? else {
            return Ok(Vec::new());
        };
        let mut keys = Vec::new();
        for path in entries.flatten().map(|entry| entry.path()) {
            if !is_temporary(&path) {
                let head = read(&path, LONGEST_HEAD).ok().flatten().and_then(|(bytes, _)| envelope::head(&bytes));
                let head = head
                    .filter(|head| if wanted == Wanted::Held { head.held_until > now } else { head.expires <= now });
                keys.extend(head.map(|head| head.key).filter(|key| self.path(key) == path));
            } else if path.metadata().is_ok_and(|file| file.mtime().unsigned_abs() + ABANDONED < now / 1_000_000) {
                drop(fs::remove_file(path));
            }
        }
        Ok(keys)
    }

    /// Writes a file beside `path`. It is always synced: otherwise a power failure could leave an empty record, which stops its key.
    fn temporary(&self, path: &Path, text: &str) -> io::Result<Temporary> {
        let temporary = Temporary(path.with_file_name(format!("{}.new", task::uuid())));
        let create = || OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary.0);
        let mut file = match create() {
            Err(error) if error.kind() == ErrorKind::NotFound => self.create(parent(path)).and_then(|()| create()),
            created => created,
        }?;
        self.adopt(&file, 0o660)?;
        file.write_all(text.as_bytes())?;
        file.sync_data()?;
        Ok(temporary)
    }

    /// Creates a folder with its parents, for this user alone.
    fn create(&self, folder: &Path) -> io::Result<()> {
        if folder.try_exists()? {
            return Ok(());
        }
        self.create(parent(folder))?;
        match DirBuilder::new().mode(0o700).create(folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Ok(()) if folder.starts_with(&self.root) => self.adopt(&File::open(folder)?, 0o770)?,
            _ => {}
        }
        sync_parent(folder)
    }

    /// Shares a new file with the root's group, if that may write there. And what the superuser creates must not lock the owner out.
    fn adopt(&self, file: &File, shared_mode: u32) -> io::Result<()> {
        let (root, own) = (self.root.metadata()?, file.metadata()?);
        let is_shared = root.mode() & 0o020 != 0;
        let owner = Some(root.uid()).filter(|owner| own.uid() == 0 && *owner != 0);
        if owner.is_some() || is_shared && own.gid() != root.gid() {
            fchown(file, owner, Some(root.gid()))?;
        }
        if is_shared { file.set_permissions(Permissions::from_mode(shared_mode)) } else { Ok(()) }
    }
}

/// Returns `false` if the record has changed since `old` was read, or is being changed.
fn swap(path: &Path, old: Option<File>, new: Option<&Temporary>) -> io::Result<bool> {
    let Some(old) = old else {
        return match new.map_or(Ok(()), |new| fs::hard_link(&new.0, path)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            linked => linked.map(|()| true),
        };
    };
    match flock(&old, FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => return Ok(false),
        locked => locked?,
    }
    let inode = |file: Metadata| (file.dev(), file.ino());
    if existing(path.metadata())?.map(inode) != Some(inode(old.metadata()?)) {
        return Ok(false);
    }
    new.map_or_else(|| fs::remove_file(path), |new| fs::rename(&new.0, path)).map(|()| true)
}

fn read(path: &Path, limit: u64) -> Reply<Option<(Vec<u8>, File)>> {
    let read = File::open(path).and_then(|file| {
        let mut bytes = Vec::with_capacity(1_024);
        (&file).take(limit).read_to_end(&mut bytes)?;
        Ok((bytes, file))
    });
    existing(read).map_err(|error| explain(path, &error))
}

fn existing<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

pub(super) fn name(path: &Path) -> String {
    format!("the file `{}`", path.display())
}

fn explain(path: &Path, error: &io::Error) -> StoreError {
    use ErrorKind::{
        InvalidFilename, InvalidInput, IsADirectory, NotADirectory, PermissionDenied, ReadOnlyFilesystem, Unsupported,
    };

    let text = format!("`{}` can't be used: {error}", path.display());
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            StoreError::transient(format!("{text}; free some space on this disk"))
        }
        PermissionDenied | ReadOnlyFilesystem => {
            StoreError::permanent(format!("{text}; this user must be able to write in the folder"))
        }
        InvalidFilename | InvalidInput | IsADirectory | NotADirectory | Unsupported => StoreError::permanent(text),
        _ => StoreError::transient(text),
    }
}

/// The name of a new record before it is put in place. The name is removed when this is dropped.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.0));
    }
}

fn is_temporary(path: &Path) -> bool {
    let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
    path.extension().is_some_and(|extension| extension == "new") && uuid::Uuid::try_parse(stem).is_ok()
}
