//! Compare-and-swap on files.
//!
//! Each key's record is stored in the file `<subfolder>/<SHA-256 of the key>`. The file's contents
//! serve as the record's version. A write proceeds as follows:
//!
//! 1. Write the new record to a temporary file in the same subfolder.
//! 2. Sync that file, unless the record is expendable (see below).
//! 3. To create a record, hard-link the file to the record's name. This fails if the name exists.
//! 4. To replace or delete a record, open its file, compare the bytes, take `flock` without
//!    waiting, and check that the name still refers to the locked file. Then rename the temporary
//!    file over the record, or unlink the record.
//! 5. Sync the subfolder if a result or a fencing token has changed.
//!
//! # Invariants
//!
//! - A file is never modified once it has a record's name, and names change atomically. Readers
//!   therefore don't need a lock, and a killed process leaves either the old record or the new one.
//! - A process must hold `flock` on the current file to replace or delete it. If two writers have
//!   read the same version, at most one of them succeeds.
//! - Writers never wait for `flock`. If a process is paused while it holds `flock`, only that key
//!   is blocked.
//! - A file that contains a result or a fencing token is synced before it receives the record's
//!   name. All other files are *expendable*, because a power failure also kills their holders. An
//!   expendable file is flagged with the sticky bit and isn't synced. If it turns out to be
//!   damaged, it is treated as an empty record.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{
    AtFlags, Dir, FlockOperation, Mode, OFlags, flock, fstat, linkat, renameat, statat, unlinkat,
};
use rustix::io::Errno;

use super::disk::Disk;
use super::envelope::{self, MAX_FILE_BYTES, MAX_HEAD_BYTES};
use super::layout::{self, ABANDONED_SECS, Scan, hash};
use super::tree::{IfMissing, Tree, temporary_name};
use super::written::Written;
use super::{existing, is_full};
use crate::base::clock::unix_micros;
use crate::base::sync::Mutex;
use crate::builtin::record::backend::{Change, Found, Search};

/// The time within which the kernel writes a directory to disk without a sync.
const WRITEBACK_SECS: u64 = 60;

/// The bit of a file's mode that marks it as expendable.
const STICKY_BIT: u32 = 0o1000;

/// The record files of one store.
pub(super) struct Folder {
    pub(super) tree: Tree,
    disk: Disk,
    /// For each subfolder, the name of the file whose last swap failed, or an empty string.
    contended: [Mutex<String>; 256],
    /// Whether this system drops the sticky bit from files. If it does, expendable files can't be
    /// recognized, so every file must be synced.
    drops_sticky_bit: AtomicBool,
    /// Whether the test in [`connect`](Self::connect) was postponed because the disk was full.
    owes_test: AtomicBool,
}

/// A compare-and-swap of one file.
struct Swap {
    /// The number of the subfolder.
    number: u8,
    name: String,
    /// The expected and the new content. `None` means no file.
    old: Option<Vec<u8>>,
    new: Option<String>,
    kind: FileKind,
    /// Whether the subfolder has to be synced afterwards.
    is_durable: bool,
    /// Whether `old` is a guess, which no read has confirmed.
    is_guess: bool,
}

/// Whether a new file has to survive a power failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileKind {
    /// The file has the sticky bit, and needs no sync.
    Expendable,
    /// The file is synced before it gets a record's name.
    Synced,
}

impl Folder {
    pub(super) fn new(tree: Tree) -> Folder {
        Folder {
            tree,
            disk: Disk::new(),
            contended: std::array::from_fn(|_| Mutex::default()),
            drops_sticky_bit: AtomicBool::new(false),
            owes_test: AtomicBool::new(false),
        }
    }

    /// Returns the path of a key's file, for messages.
    pub(super) fn path(&self, key: &str) -> PathBuf {
        let (number, name) = hash(key);
        self.tree.subfolder_path(number).join(name)
    }

    /// Checks that the folder works, using a test file. A full disk can still be read and cleaned
    /// up, so in that case the test is postponed until a record is first written.
    pub(super) fn connect(&self, syncs: bool) -> io::Result<()> {
        let tested = self.try_all_steps(syncs);
        let is_full = tested.as_ref().is_err_and(is_full);
        self.owes_test.store(is_full, Ordering::Relaxed);
        if is_full { Ok(()) } else { tested }
    }

    /// Runs a test file through each operation that a record needs: create, lock, replace and
    /// delete. The first write to a key would only exercise the first of these. If `syncs` is set,
    /// also tests syncing.
    fn try_all_steps(&self, syncs: bool) -> io::Result<()> {
        let root = self.tree.root()?;
        let (first, file) = match self.temporary(&root, "", FileKind::Expendable) {
            // Skip the test for a user who can't create files. Such a user can't acquire locks, but
            // may still inspect them.
            Err(error)
                if [ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem]
                    .contains(&error.kind()) =>
            {
                return Ok(());
            }
            created => created?,
        };

        if syncs {
            file.sync_all()?;
            root.sync_all()?;
        }
        drop(file);

        let probe = Temporary::new(&root);
        first.link(&probe.name)?;
        drop(first);

        let lock = || self.lock_if(&root, &probe.name, b"");
        let locked = lock()?;
        if locked.is_none() || lock()?.is_some() {
            return Err(io::Error::new(
                ErrorKind::Unsupported,
                "`flock` doesn't provide mutual exclusion on this file system, so a lock could \
                 have two holders; use a local disk, or a named volume if you use Docker Desktop",
            ));
        }

        let (second, _) = self.temporary(&root, "", FileKind::Expendable)?;
        self.swap(&root, &probe.name, Some(b""), locked, Some(second))?;
        self.swap(&root, &probe.name, Some(b""), None, None)
            .map(drop)
    }

    /// Checks that a file can be written and synced.
    pub(super) async fn ping(self: &Arc<Self>) -> io::Result<()> {
        self.off_thread(|this| {
            let folder = this
                .tree
                .subfolder(0, IfMissing::Create)?
                .ok_or(ErrorKind::NotFound)?;
            this.temporary(&folder, "ping", FileKind::Synced)?
                .1
                .sync_all()
        })
        .await
    }

    /// Reads a key's record. Returns `None` if the file is damaged.
    pub(super) async fn get(self: &Arc<Self>, key: &str) -> io::Result<Option<Found<Vec<u8>>>> {
        let (number, name) = hash(key);
        let now = unix_micros();

        let found = match self.tree.subfolder(number, IfMissing::ReturnNone)? {
            Some(folder) => self.read(&folder, &name, MAX_FILE_BYTES)?,
            None => None,
        };
        let Some((bytes, file)) = found else {
            return Ok(Some(Found { record: None, now }));
        };

        let text = match envelope::unwrap(key, &bytes) {
            Some(text) => text.to_owned(),
            // A power failure may have truncated this unsynced file, so treat it as an empty
            // record.
            None if is_expendable(&file) => "record 1\n".to_owned(),
            None => return Ok(None),
        };

        // The writer may have renamed the file but not yet synced the subfolder. Sync it here, so
        // that a power failure can't undo a result that we have already replayed.
        if text.contains("\nresult ") && !is_older(&file, WRITEBACK_SECS) {
            drop(file);
            self.off_thread(move |folder| {
                folder
                    .tree
                    .subfolder(number, IfMissing::ReturnNone)?
                    .as_ref()
                    .map_or(Ok(()), File::sync_all)
            })
            .await?;
        }

        Ok(Some(Found {
            record: Some((text, bytes)),
            now,
        }))
    }

    /// Writes or deletes a key's record if its file still has the bytes `old`, or is still missing.
    pub(super) async fn put_if(
        self: &Arc<Self>,
        key: &str,
        old: Option<Vec<u8>>,
        new: Option<String>,
        change: &Change,
    ) -> io::Result<Written> {
        let (number, name) = hash(key);
        let swap = Swap {
            number,
            name,
            old,
            new,
            kind: if change.is_expendable && !self.drops_sticky_bit.load(Ordering::Relaxed) {
                FileKind::Expendable
            } else {
                FileKind::Synced
            },
            is_durable: change.is_durable,
            is_guess: change.guessed_now.is_some(),
        };

        // If the file needs no sync, write it on this thread. Such a write only touches the page
        // cache, which is faster than switching threads.
        if swap.kind == FileKind::Expendable
            && let Some(folder) = self.tree.subfolder(number, IfMissing::ReturnNone)?
        {
            let has_timed_out = || false;
            return self.write(&folder, swap, has_timed_out);
        }

        // Use another thread, because either the file or a new subfolder needs a sync. `waiting` is
        // dropped along with this future, which tells the thread that the caller has given up.
        let waiting = Arc::new(());
        let caller = Arc::downgrade(&waiting);
        self.off_thread(move |this| {
            let folder = this
                .tree
                .subfolder(number, IfMissing::Create)?
                .ok_or(ErrorKind::NotFound)?;
            this.write(&folder, swap, || caller.strong_count() == 0)
        })
        .await
    }

    /// Performs a write. Blocks the thread unless the file is expendable. Leaves the record
    /// unchanged if `has_timed_out` returns `true`.
    fn write(
        &self,
        folder: &File,
        swap: Swap,
        has_timed_out: impl Fn() -> bool,
    ) -> io::Result<Written> {
        let (name, old) = (&swap.name, swap.old.as_deref());

        // If `old` was guessed rather than read, check it first. Otherwise, a wrong guess would
        // make us write a temporary file for nothing.
        if swap.is_guess && swap.new.is_some() {
            let found = self.read(folder, name, MAX_HEAD_BYTES)?;
            if found.as_ref().map(|(bytes, _)| &bytes[..]) != old {
                return Ok(Written::Conflict);
            }
        }

        if swap.new.is_some() && self.owes_test.load(Ordering::Relaxed) {
            self.try_all_steps(/* syncs */ true)?;
            self.owes_test.store(false, Ordering::Relaxed);
        }

        // If our last swap of this file lost a race, take `flock` before the slow step of writing
        // the temporary file. Otherwise, a busy process could change the record during every
        // attempt.
        let contended = self.contended.get(usize::from(swap.number));
        let has_lost = contended.is_some_and(|last| *last.lock() == *name);
        let mut locked = None;
        if has_lost && let Some(old) = old {
            locked = self.lock_if(folder, name, old)?;
            if locked.is_none() {
                return Ok(Written::Conflict);
            }
        }

        let mut new = None;
        if let Some(text) = &swap.new {
            let (temporary, file) = self.temporary(folder, text, swap.kind)?;
            if swap.kind == FileKind::Synced {
                file.sync_all()?;
            } else if !temporary.is_expendable {
                // The system dropped the sticky bit. Report a conflict, so that the record store
                // retries with a synced file.
                self.drops_sticky_bit.store(true, Ordering::Relaxed);
                return Ok(Written::Conflict);
            }
            new = Some(temporary);
        }

        // The request may have timed out during the sync. In that case, the caller has already
        // received an error, and a late write could grant a lock that nobody releases.
        let is_swapped = !has_timed_out() && self.swap(folder, name, old, locked, new)?;

        if let Some(last) = contended
            && (has_lost || !is_swapped)
        {
            *last.lock() = if is_swapped { String::new() } else { swap.name };
        }

        Ok(if !is_swapped {
            Written::Conflict
        } else if swap.is_durable {
            // Sync the subfolder too, because syncing the file doesn't persist its new name.
            Written::after_syncing(folder)
        } else {
            Written::Done
        })
    }

    /// Returns the keys of one subfolder that match the search, and deletes abandoned temporary
    /// files. Blocks the thread.
    ///
    /// Skips a file whose first line is damaged, and leaves it to calls for that key to report the
    /// error. A sweep deletes such a file if it is expendable.
    pub(super) fn keys(&self, scan: Scan) -> io::Result<Vec<String>> {
        let Scan { search, number, .. } = scan;
        let mut keys = Vec::new();
        let now = unix_micros();
        let Some(folder) = self.tree.subfolder(number, IfMissing::ReturnNone)? else {
            return Ok(keys);
        };

        for entry in Dir::read_from(&folder)? {
            if keys.len() == scan.max_keys {
                break;
            }

            let entry = entry?;
            let name = entry.file_name().to_str().unwrap_or_default();
            if layout::is_record(name) {
                let file = self.read(&folder, name, MAX_HEAD_BYTES);
                // A listing must not silently omit a lock, but one unreadable file must not stop a
                // sweep.
                let file = match search {
                    Search::Held => file?,
                    Search::Expired => file.ok().flatten(),
                };
                let Some((bytes, file)) = file else { continue };

                let Some(head) = envelope::head(&bytes) else {
                    // If the file is expendable, a power failure truncated it, so treat it as an
                    // empty record.
                    if matches!(search, Search::Expired) && is_expendable(&file) {
                        // If the deletion fails, a later sweep tries again.
                        let _ = self.swap(&folder, name, Some(&bytes), None, None);
                    }
                    continue;
                };

                if layout::is_found(search, &head, now, number, name) {
                    keys.push(head.key);
                }
            } else if name
                .strip_suffix(".new")
                .is_some_and(|stem| uuid::Uuid::try_parse(stem).is_ok())
                && self
                    .tree
                    .open(&folder, name, OFlags::RDONLY)
                    .is_ok_and(|file| is_older(&file, ABANDONED_SECS))
            {
                // If the deletion fails, a later sweep tries again.
                let _ = unlinkat(&folder, name, AtFlags::empty());
            }
        }

        Ok(keys)
    }

    /// Runs blocking `work` on another thread, so that the store's thread isn't blocked.
    pub(super) async fn off_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Folder) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let folder = self.clone();
        self.disk.run(move || work(&folder)).await
    }

    /// Writes `text` to a new temporary file, without a sync. An expendable file gets the sticky
    /// bit.
    fn temporary<'a>(
        &self,
        folder: &'a File,
        text: &str,
        kind: FileKind,
    ) -> io::Result<(Temporary<'a>, File)> {
        let mut temporary = Temporary::new(folder);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let sticky = match kind {
            FileKind::Expendable => Mode::SVTX,
            FileKind::Synced => Mode::empty(),
        };
        let mut file = self
            .tree
            .open_with(folder, &temporary.name, flags, sticky)?;

        temporary.is_expendable = self.tree.set_access(&file, 0o660)? & STICKY_BIT != 0;
        file.write_all(text.as_bytes())?;
        Ok((temporary, file))
    }

    /// Replaces the record `old` with `new`, where `None` means no file. Returns `false` after a
    /// conflict.
    ///
    /// `locked` is the result of [`lock_if`](Self::lock_if), if the caller already has the lock.
    fn swap(
        &self,
        folder: &File,
        name: &str,
        old: Option<&[u8]>,
        mut locked: Option<File>,
        new: Option<Temporary<'_>>,
    ) -> io::Result<bool> {
        let Some(old) = old else {
            return new.map_or(Ok(true), |new| new.link(name));
        };

        if locked.is_none() {
            locked = self.lock_if(folder, name, old)?;
        }
        match new {
            _ if locked.is_none() => return Ok(false),
            Some(new) => new.rename(name)?,
            None => unlinkat(folder, name, AtFlags::empty())?,
        }
        Ok(true)
    }

    /// Takes `flock` on a record's file if the file has the bytes `old`. The lock lasts until the
    /// returned file is closed. Returns `None` if the record has changed, or another writer has the
    /// lock.
    fn lock_if(&self, folder: &File, name: &str, old: &[u8]) -> io::Result<Option<File>> {
        // Open the file for writing, because NFS 4 turns an exclusive `flock` into a write lock,
        // which needs a writable descriptor. If this user may only read the file, fall back to a
        // read-only descriptor, which other file systems can lock.
        let found = match self.read_with(folder, name, OFlags::RDWR, MAX_FILE_BYTES) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.read(folder, name, MAX_FILE_BYTES)?
            }
            found => found?,
        };
        let Some((_, file)) = found.filter(|(bytes, _)| bytes == old) else {
            return Ok(None);
        };

        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            locked => locked?,
        }

        // Check that the name still refers to the file that we locked. Between our `open` and our
        // `flock`, another writer may have replaced or deleted the file and released its lock.
        let own = fstat(&file)?;
        let named = existing(statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into))?;
        Ok(named
            .is_some_and(|named| (named.st_dev, named.st_ino) == (own.st_dev, own.st_ino))
            .then_some(file))
    }

    /// Opens a file, and reads up to `limit` bytes. Returns `None` if the file is missing.
    fn read(&self, folder: &File, name: &str, limit: u64) -> io::Result<Option<(Vec<u8>, File)>> {
        self.read_with(folder, name, OFlags::RDONLY, limit)
    }

    fn read_with(
        &self,
        folder: &File,
        name: &str,
        flags: OFlags,
        limit: u64,
    ) -> io::Result<Option<(Vec<u8>, File)>> {
        let Some(file) = existing(self.tree.open(folder, name, flags))? else {
            return Ok(None);
        };

        let mut bytes = Vec::with_capacity(1_024);
        (&file).take(limit).read_to_end(&mut bytes)?;
        Ok(Some((bytes, file)))
    }
}

/// Returns whether a file has the sticky bit.
fn is_expendable(file: &File) -> bool {
    file.metadata()
        .is_ok_and(|file| file.mode() & STICKY_BIT != 0)
}

/// Returns whether a file was last modified more than `seconds` ago.
fn is_older(file: &File, seconds: u64) -> bool {
    file.metadata()
        .is_ok_and(|file| file.mtime().unsigned_abs() + seconds < unix_micros() / 1_000_000)
}

/// The temporary name of a new file. Dropping this unlinks the name.
struct Temporary<'a> {
    folder: &'a File,
    /// Empty after a rename.
    name: String,
    /// Whether the file has the sticky bit.
    is_expendable: bool,
}

impl Temporary<'_> {
    fn new(folder: &File) -> Temporary<'_> {
        Temporary {
            folder,
            name: temporary_name(),
            is_expendable: false,
        }
    }

    /// Renames the file over `name`.
    fn rename(mut self, name: &str) -> io::Result<()> {
        renameat(self.folder, &self.name, self.folder, name)?;
        self.name.clear();
        Ok(())
    }

    /// Hard-links the file to `name`. Returns `false` if that name exists.
    fn link(&self, name: &str) -> io::Result<bool> {
        match linkat(self.folder, &self.name, self.folder, name, AtFlags::empty()) {
            Err(Errno::EXIST) => Ok(false),
            Err(Errno::PERM | Errno::OPNOTSUPP) => Err(io::Error::new(
                ErrorKind::Unsupported,
                "the file system doesn't support hard links; use a directory on a file system \
                 that does",
            )),
            linked => Ok(linked.map(|()| true)?),
        }
    }
}

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        if !self.name.is_empty() {
            // If this fails in a subfolder, a sweep deletes the abandoned file later.
            let _ = unlinkat(self.folder, &self.name, AtFlags::empty());
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::fcntl_getfl;

    use super::*;

    /// NFS 4 rejects an exclusive `flock` on a descriptor that isn't writable.
    #[test]
    fn a_record_is_locked_through_a_writable_descriptor() {
        let path = std::env::temp_dir().join(temporary_name());
        let folder = Folder::new(Tree::new(path.clone(), ""));
        let root = folder.tree.root().unwrap();
        std::fs::write(path.join("record"), "old").unwrap();
        let locked = folder.lock_if(&root, "record", b"old").unwrap().unwrap();
        std::fs::remove_dir_all(path).unwrap();
        assert!(fcntl_getfl(locked).unwrap().contains(OFlags::RDWR));
    }

    #[test]
    fn only_the_first_page_of_a_sweep_is_cut_short() {
        let path = std::env::temp_dir().join(temporary_name());
        let folder = Folder::new(Tree::new(path.clone(), ""));
        folder.tree.subfolder(0, IfMissing::Create).unwrap();
        let keys = (0..).map(|key: u32| key.to_string());
        for key in keys.filter(|key| hash(key).0 == 0).take(100) {
            std::fs::write(folder.path(&key), format!("distlock file 1 0 0 0 {key}\n")).unwrap();
        }
        let found = [None, Some(0)].map(|from| {
            let (scan, _) = layout::page(Search::Expired, from);
            folder.keys(Scan { number: 0, ..scan }).unwrap().len()
        });
        std::fs::remove_dir_all(path).unwrap();
        assert_eq!(found, [64, 100]);
    }
}
