//! Compare-and-swap on files. A record is written under another name, and then put in place in one step. So a reader needs no lock, and
//! a process that is killed leaves the old record or the new one.
//!
//! A hard link creates a record, and fails if there is one. To replace or delete a record, a writer takes `flock` on the file that it has
//! read, and checks that this still has the name. A process that is paused just then blocks this one key.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FlockOperation, OFlags, flock, fstat, linkat, renameat, statat, unlinkat};
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::envelope::{self, LONGEST_HEAD};
use super::tree::{Tree, existing, open, temporary_name};
use crate::clock::unix_micros;
use crate::store::StoreError;
use crate::stores::record::backend::{Change, Found, Reply, Search, damaged};
use crate::sync::Mutex;

/// A record with the longest result and 10,000 holders has less than a quarter of this.
const LONGEST_FILE: u64 = 64 << 20;

/// After this many seconds, a temporary file is one that a killed process has left.
const ABANDONED: u64 = 3_600;

/// Within this many seconds, the kernel has written a folder to the disk by itself.
const WRITTEN_BACK: u64 = 60;

pub(super) struct Folder {
    pub(super) tree: Tree,
    /// For each subfolder, the file whose last swap has failed.
    contended: [Mutex<String>; 256],
}

impl Folder {
    pub(super) fn new(tree: Tree) -> Folder {
        Folder { tree, contended: std::array::from_fn(|_| Mutex::default()) }
    }

    pub(super) fn locate(&self, key: &str) -> String {
        format!("the file `{}`", self.path(key).display())
    }

    fn path(&self, key: &str) -> PathBuf {
        let (number, name) = hash(key);
        self.tree.records().join(format!("{number:02x}/{name}"))
    }

    pub(super) fn connect(&self) -> Reply<()> {
        self.tree.root().map(drop).map_err(|error| explain(&self.tree.root, &error))
    }

    pub(super) fn ping(&self) -> Reply<()> {
        let written = self.for_writing(0).and_then(|folder| self.temporary(&folder, "ping").map(drop));
        written.map_err(|error| explain(&self.tree.records(), &error))
    }

    pub(super) fn get(&self, key: &str) -> Reply<Found<File>> {
        let ((number, name), now) = (hash(key), unix_micros());
        let failed = |error| explain(&self.path(key), &error);
        let none = Found { record: None, now };
        let Some(folder) = self.tree.subfolder(number, false).map_err(failed)? else { return Ok(none) };
        let Some((bytes, file)) = read(&folder, &name, LONGEST_FILE).map_err(failed)? else { return Ok(none) };
        let text = envelope::unwrap(key, &bytes).ok_or_else(|| damaged(&self.locate(key)))?;
        // Its writer may not have synced the folder yet, and a result that was replayed must not vanish.
        if text.contains("\nresult ") && !is_older(&file, WRITTEN_BACK) {
            folder.sync_all().map_err(failed)?;
        }
        Ok(Found { record: Some((text.to_owned(), file)), now })
    }

    pub(super) fn put_if(&self, key: &str, old: Option<File>, change: &Change) -> Reply<bool> {
        let (number, name) = hash(key);
        let failed = |error| explain(&self.path(key), &error);
        let folder = self.for_writing(number).map_err(failed)?;
        // Whoever has lost a race locks before the slow write. Otherwise, a busy process would always be ahead.
        let contended = self.contended.get(usize::from(number));
        let has_lost = contended.is_some_and(|last| *last.lock() == name);
        if let Some(old) = old.as_ref().filter(|_| has_lost)
            && !claim(&folder, &name, old).map_err(failed)?
        {
            return Ok(false);
        }
        let new = envelope::wrap(key, change).map(|text| self.temporary(&folder, &text)).transpose().map_err(failed)?;
        let is_swapped = swap(&folder, &name, old, new).map_err(failed)?;
        if let Some(last) = contended.filter(|_| has_lost || !is_swapped) {
            *last.lock() = if is_swapped { String::new() } else { name };
        }
        if is_swapped && change.is_durable {
            folder.sync_all().map_err(|error| failed(error).after_unanswered())?;
        }
        Ok(is_swapped)
    }

    /// A damaged file is left out. The calls for its key get the error.
    pub(super) fn keys(&self, number: u8, search: Search) -> Reply<Vec<String>> {
        self.search(number, search).map_err(|error| explain(&self.tree.records().join(format!("{number:02x}")), &error))
    }

    fn search(&self, number: u8, search: Search) -> io::Result<Vec<String>> {
        let (mut keys, now) = (Vec::new(), unix_micros());
        let Some(folder) = self.tree.subfolder(number, false)? else { return Ok(keys) };
        for entry in Dir::read_from(&folder)? {
            let entry = entry?;
            let name = entry.file_name().to_str().unwrap_or_default();
            if name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                let file = read(&folder, name, LONGEST_HEAD);
                // A list must not leave out a lock in silence, and one file must not stop the sweep.
                let file = if search == Search::Held { file? } else { file.ok().flatten() };
                let head = file
                    .and_then(|(bytes, _)| envelope::head(&bytes))
                    .filter(|head| if search == Search::Held { head.held_until > now } else { head.expires <= now });
                keys.extend(head.map(|head| head.key).filter(|key| hash(key) == (number, name.to_owned())));
            } else if name.strip_suffix(".new").is_some_and(|stem| uuid::Uuid::try_parse(stem).is_ok())
                && open(&folder, name, OFlags::RDONLY).is_ok_and(|file| is_older(&file, ABANDONED))
            {
                let _ = unlinkat(&folder, name, AtFlags::empty());
            }
        }
        Ok(keys)
    }

    fn for_writing(&self, number: u8) -> io::Result<File> {
        self.tree.subfolder(number, true)?.ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// The file is always synced: otherwise a power failure could leave an empty record, which stops its key.
    fn temporary<'a>(&self, folder: &'a File, text: &str) -> io::Result<Temporary<'a>> {
        let temporary = Temporary { folder, name: temporary_name() };
        let mut file = open(folder, &temporary.name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        self.tree.adopt(&file, 0o660)?;
        file.write_all(text.as_bytes())?;
        file.sync_data()?;
        Ok(temporary)
    }
}

/// The number of a key's subfolder, and the name of its file.
fn hash(key: &str) -> (u8, String) {
    let (hash, mut name) = (Sha256::digest(key), String::new());
    hash.iter().for_each(|byte| _ = write!(name, "{byte:02x}"));
    (hash.first().copied().unwrap_or_default(), name)
}

/// Locks `old` until it is closed. Returns `false` if it is no longer the record, or is being replaced.
fn claim(folder: &File, name: &str, old: &File) -> io::Result<bool> {
    match flock(old, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => return Ok(false),
        locked => locked?,
    }
    let (old, named) = (fstat(old)?, existing(statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into))?);
    Ok(named.is_some_and(|named| (named.st_dev, named.st_ino) == (old.st_dev, old.st_ino)))
}

fn swap(folder: &File, name: &str, old: Option<File>, new: Option<Temporary<'_>>) -> io::Result<bool> {
    match (old, new) {
        (None, None) => {}
        (None, Some(new)) => match linkat(folder, &new.name, folder, name, AtFlags::empty()) {
            Err(Errno::EXIST) => return Ok(false),
            linked => linked?,
        },
        (Some(old), _) if !claim(folder, name, &old)? => return Ok(false),
        (Some(_locked), Some(new)) => renameat(folder, &new.name, folder, name)?,
        (Some(_locked), None) => unlinkat(folder, name, AtFlags::empty())?,
    }
    Ok(true)
}

fn read(folder: &File, name: &str, limit: u64) -> io::Result<Option<(Vec<u8>, File)>> {
    let Some(file) = existing(open(folder, name, OFlags::RDONLY))? else { return Ok(None) };
    let mut bytes = Vec::with_capacity(1_024);
    (&file).take(limit).read_to_end(&mut bytes)?;
    Ok(Some((bytes, file)))
}

fn is_older(file: &File, seconds: u64) -> bool {
    file.metadata().is_ok_and(|file| file.mtime().unsigned_abs() + seconds < unix_micros() / 1_000_000)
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
        _ if Errno::from_io_error(error) == Some(Errno::LOOP) => {
            StoreError::permanent(format!("{text}; distlock follows no symbolic link inside its folder"))
        }
        _ => StoreError::transient(text),
    }
}

/// The name of a new record before it is put in place. The name is removed when this is dropped.
struct Temporary<'a> {
    folder: &'a File,
    name: String,
}

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        let _ = unlinkat(self.folder, &self.name, AtFlags::empty());
    }
}
