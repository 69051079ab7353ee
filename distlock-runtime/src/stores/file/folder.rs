//! Compare-and-swap on files. A record is written under another name, and then put in place in one
//! step. So a reader needs no lock, and a process that is killed leaves the old record or the new
//! one.
//!
//! A hard link creates a record, and fails if there is one. To replace or delete a record, a writer
//! takes `flock` on its file, and checks that this still has the name and the bytes that were read.
//! A process that is paused just then blocks this one key.
//!
//! A file with a result or a fencing token is synced before it is put in place. Any other file
//! isn't, because a power failure ends its holders, too. It is created with the sticky bit, and if
//! it turns out to be damaged, it counts as an empty record.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::{
    AtFlags, Dir, FlockOperation, Mode, OFlags, flock, fstat, linkat, renameat, statat, unlinkat,
};
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::disk::Disk;
use super::envelope::{self, MAX_HEAD_BYTES};
use super::tree::{Tree, existing, temporary_name};
use crate::clock::unix_micros;
use crate::stores::record::backend::{Change, Found, Search};
use crate::sync::Mutex;

/// A record with the longest result and 10,000 holders has less than a quarter of this.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// After this many seconds, a temporary file is one that a killed process has left.
const ABANDONED_SECS: u64 = 3_600;

/// Within this many seconds, the kernel has written a folder to the disk by itself.
const WRITEBACK_SECS: u64 = 60;

pub(super) struct Folder {
    pub(super) tree: Tree,
    disk: Disk,
    /// For each subfolder, the file whose last swap has failed.
    contended: [Mutex<String>; 256],
}

impl Folder {
    pub(super) fn new(tree: Tree) -> Folder {
        Folder {
            tree,
            disk: Disk::new(),
            contended: std::array::from_fn(|_| Mutex::default()),
        }
    }

    pub(super) fn path(&self, key: &str) -> PathBuf {
        let (number, name) = hash(key);
        self.tree.subfolder_path(number).join(name)
    }

    /// Tries what the file system needs for a swap. A user who can't create a file may still look
    /// at locks, and can't acquire one.
    pub(super) fn connect(&self) -> io::Result<()> {
        let root = self.tree.root()?;
        let Ok((probe, file)) = self.temporary(&root, "", true) else {
            return Ok(());
        };
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        let second_name = Temporary {
            folder: &root,
            name: temporary_name(),
        };
        probe.link(&second_name.name).map(drop)
    }

    pub(super) async fn ping(self: &Arc<Self>) -> io::Result<()> {
        let folder = self.ensure_dir(0).await?;
        let (_probe, file) = self.temporary(&folder, "ping", false)?;
        self.disk.permit().await?.sync(file).await
    }

    /// Returns `None` if the file is damaged.
    pub(super) async fn get(self: &Arc<Self>, key: &str) -> io::Result<Option<Found<Vec<u8>>>> {
        let (number, name) = hash(key);
        let now = unix_micros();
        let found = match self.tree.subfolder(number, false)? {
            Some(folder) => self.read(&folder, &name, MAX_FILE_BYTES)?,
            None => None,
        };
        let Some((bytes, file)) = found else {
            return Ok(Some(Found { record: None, now }));
        };
        let text = match envelope::unwrap(key, &bytes) {
            Some(text) => text.to_owned(),
            None if is_expendable(&file) => "record 1\n".to_owned(),
            None => return Ok(None),
        };
        // Its writer may not have synced the folder yet, and a result that was replayed must not
        // vanish.
        if text.contains("\nresult ") && !is_older(&file, WRITEBACK_SECS) {
            drop(file);
            self.off_thread(move |folder| {
                folder
                    .tree
                    .subfolder(number, false)?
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

    /// Returns `None` if the file has changed. Otherwise, the record is in place, and this returns
    /// whether it is as durable as it has to be.
    pub(super) async fn put_if(
        self: &Arc<Self>,
        key: &str,
        old: Option<&[u8]>,
        change: &Change,
    ) -> io::Result<Option<io::Result<()>>> {
        let (number, name) = hash(key);
        // A request that waits for its turn at the disk keeps no descriptor open.
        let mut folder = self.ensure_dir(number).await?;
        let mut permit = None;
        if !change.is_expendable {
            drop(folder);
            permit = Some(self.disk.permit().await?);
            folder = self
                .tree
                .subfolder(number, false)?
                .ok_or(ErrorKind::NotFound)?;
        }
        // Whoever has lost a race locks before the slow write. Otherwise, a busy process would
        // always be ahead.
        let contended = self.contended.get(usize::from(number));
        let has_lost = contended.is_some_and(|last| *last.lock() == name);
        let mut locked = None;
        if has_lost && let Some(old) = old {
            locked = self.lock_if(&folder, &name, old)?;
            if locked.is_none() {
                return Ok(None);
            }
        }
        let mut new = None;
        if let Some(text) = envelope::wrap(key, change) {
            let (temporary, file) = self.temporary(&folder, &text, change.is_expendable)?;
            match &permit {
                Some(permit) => permit.sync(file).await?,
                // Some systems drop the sticky bit of a file.
                None if !is_expendable(&file) => self.disk.permit().await?.sync(file).await?,
                None => {}
            }
            new = Some(temporary);
        }
        let is_swapped = self.swap(&folder, &name, old, locked, new)?;
        if let Some(last) = contended
            && (has_lost || !is_swapped)
        {
            *last.lock() = if is_swapped { String::new() } else { name };
        }
        Ok(match permit {
            Some(permit) if is_swapped && change.is_durable => Some(permit.sync(folder).await),
            _ => is_swapped.then_some(Ok(())),
        })
    }

    /// A damaged file is left out. The calls for its key get the error.
    pub(super) fn keys(&self, number: u8, search: Search) -> io::Result<Vec<String>> {
        let mut keys = Vec::new();
        let now = unix_micros();
        let Some(folder) = self.tree.subfolder(number, false)? else {
            return Ok(keys);
        };
        for entry in Dir::read_from(&folder)? {
            let entry = entry?;
            let name = entry.file_name().to_str().unwrap_or_default();
            if name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                let file = self.read(&folder, name, MAX_HEAD_BYTES);
                // A list must not leave out a lock in silence, and one file must not stop the
                // sweep.
                let file = match search {
                    Search::Held => file?,
                    Search::Expired => file.ok().flatten(),
                };
                let Some(head) = file.and_then(|(bytes, _)| envelope::head(&bytes)) else {
                    continue;
                };
                let is_match = match search {
                    Search::Held => head.held_until > now,
                    Search::Expired => head.expires <= now,
                };
                if is_match && hash(&head.key) == (number, name.to_owned()) {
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
                let _ = unlinkat(&folder, name, AtFlags::empty());
            }
        }
        Ok(keys)
    }

    pub(super) async fn off_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Folder) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let folder = self.clone();
        self.disk.permit().await?.run(move || work(&folder)).await
    }

    async fn ensure_dir(self: &Arc<Self>, number: u8) -> io::Result<File> {
        if let Some(folder) = self.tree.subfolder(number, false)? {
            return Ok(folder);
        }
        self.off_thread(move |folder| {
            Ok(folder
                .tree
                .subfolder(number, true)?
                .ok_or(ErrorKind::NotFound)?)
        })
        .await
    }

    fn temporary<'a>(
        &self,
        folder: &'a File,
        text: &str,
        is_expendable: bool,
    ) -> io::Result<(Temporary<'a>, File)> {
        let temporary = Temporary {
            folder,
            name: temporary_name(),
        };
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let sticky = if is_expendable {
            Mode::SVTX
        } else {
            Mode::empty()
        };
        let mut file = self
            .tree
            .open_with(folder, &temporary.name, flags, sticky)?;
        self.tree.set_access(&file, 0o660)?;
        file.write_all(text.as_bytes())?;
        Ok((temporary, file))
    }

    /// `locked` is the file of `old`, if the caller has claimed it already.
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
            Some(new) => renameat(folder, &new.name, folder, name)?,
            None => unlinkat(folder, name, AtFlags::empty())?,
        }
        Ok(true)
    }

    /// Locks a record's file until it is closed. Returns `None` if the record is no longer `old`,
    /// or is being replaced.
    fn lock_if(&self, folder: &File, name: &str, old: &[u8]) -> io::Result<Option<File>> {
        let Some((_, file)) = self
            .read(folder, name, MAX_FILE_BYTES)?
            .filter(|(bytes, _)| bytes == old)
        else {
            return Ok(None);
        };
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            locked => locked?,
        }
        let own = fstat(&file)?;
        let named = existing(statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into))?;
        Ok(named
            .is_some_and(|named| (named.st_dev, named.st_ino) == (own.st_dev, own.st_ino))
            .then_some(file))
    }

    fn read(&self, folder: &File, name: &str, limit: u64) -> io::Result<Option<(Vec<u8>, File)>> {
        let Some(file) = existing(self.tree.open(folder, name, OFlags::RDONLY))? else {
            return Ok(None);
        };
        let mut bytes = Vec::with_capacity(1_024);
        (&file).take(limit).read_to_end(&mut bytes)?;
        Ok(Some((bytes, file)))
    }
}

/// The number of a key's subfolder, and the name of its file.
fn hash(key: &str) -> (u8, String) {
    let hash = Sha256::digest(key);
    let digits = hash.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let name = digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect();
    (hash.first().copied().unwrap_or_default(), name)
}

fn is_expendable(file: &File) -> bool {
    file.metadata().is_ok_and(|file| file.mode() & 0o1000 != 0)
}

fn is_older(file: &File, seconds: u64) -> bool {
    file.metadata()
        .is_ok_and(|file| file.mtime().unsigned_abs() + seconds < unix_micros() / 1_000_000)
}

/// The name of a new record before it is put in place. The name is removed when this is dropped.
struct Temporary<'a> {
    folder: &'a File,
    name: String,
}

impl Temporary<'_> {
    /// Gives the file a further name. Returns `false` if that is taken.
    fn link(&self, name: &str) -> io::Result<bool> {
        match linkat(self.folder, &self.name, self.folder, name, AtFlags::empty()) {
            Err(Errno::EXIST) => Ok(false),
            Err(Errno::PERM | Errno::OPNOTSUPP) => Err(io::Error::new(
                ErrorKind::Unsupported,
                "its file system allows no hard links; use another one",
            )),
            linked => Ok(linked.map(|()| true)?),
        }
    }
}

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        let _ = unlinkat(self.folder, &self.name, AtFlags::empty());
    }
}
