//! The folders of the store, and who owns what is in them.
//!
//! The superuser may work in a folder that another user can change. So below the root, all is opened relative to its parent, and no
//! symbolic link is followed.

use std::fmt::Write;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;

use crate::task;

pub(super) struct Tree {
    /// That of the URL. Its owner and its permissions count for all below it.
    pub(super) root: PathBuf,
    /// The name of the prefix's folder.
    prefix: Option<String>,
    has_seen_root: AtomicBool,
}

impl Tree {
    /// Capitals are escaped, since some file systems ignore case.
    pub(super) fn new(root: PathBuf, prefix: &str) -> Tree {
        let mut name = "prefix=".to_owned();
        for byte in prefix.bytes() {
            let is_plain = byte.is_ascii_lowercase() || byte.is_ascii_digit();
            let _ = if is_plain { name.write_char(byte.into()) } else { write!(name, "%{byte:02X}") };
        }
        Tree { root, prefix: (!prefix.is_empty()).then_some(name), has_seen_root: false.into() }
    }

    pub(super) fn records(&self) -> PathBuf {
        self.root.iter().chain(self.prefix.iter().map(AsRef::as_ref)).collect()
    }

    /// The first use creates the root. If it vanishes later, results are gone, and that must not pass unnoticed.
    pub(super) fn root(&self) -> io::Result<File> {
        if !self.has_seen_root.load(Ordering::Relaxed) {
            create(&self.root)?;
            let root = self.root.metadata()?;
            if !root.is_dir() || root.mode() & 0o002 != 0 {
                let fix =
                    "it must be a folder in which not every user may write; name a new folder, and distlock creates it";
                return Err(io::Error::new(ErrorKind::InvalidInput, fix));
            }
            self.has_seen_root.store(true, Ordering::Relaxed);
        }
        let gone =
            "the store's folder was deleted or unmounted, with all locks and results; restore it, or create it again";
        existing(File::open(&self.root))?.ok_or_else(|| io::Error::other(gone))
    }

    /// Opens one of the 256 subfolders. If it is missing, it is created only for a caller that `writes`.
    pub(super) fn subfolder(&self, number: u8, writes: bool) -> io::Result<Option<File>> {
        let mut folder = self.root()?;
        for name in self.prefix.iter().chain([&format!("{number:02x}")]) {
            folder = match existing(open(&folder, name, OFlags::DIRECTORY))? {
                Some(found) => found,
                None if writes => self.create_in(&folder, name)?,
                None => return Ok(None),
            };
        }
        Ok(Some(folder))
    }

    /// The folder gets its name only after its owner, so that a kill in between locks nobody out.
    fn create_in(&self, parent: &File, name: &str) -> io::Result<File> {
        let temporary = temporary_name();
        mkdirat(parent, &temporary, Mode::RWXU)?;
        let placed = open(parent, &temporary, OFlags::DIRECTORY).and_then(|new| {
            self.adopt(&new, 0o770)?;
            // A rename would replace an empty folder that another process has just created.
            open(&new, ".keep", OFlags::CREATE)?;
            let renamed = renameat(parent, &temporary, parent, name);
            if renamed.is_err() {
                unlinkat(&new, ".keep", AtFlags::empty())?;
            }
            Ok(renamed
                .or_else(|error| if matches!(error, Errno::EXIST | Errno::NOTEMPTY) { Ok(()) } else { Err(error) })?)
        });
        let _ = unlinkat(parent, &temporary, AtFlags::REMOVEDIR);
        placed?;
        parent.sync_all()?;
        open(parent, name, OFlags::DIRECTORY)
    }

    /// Shares a new file with the root's group, if that may write there. And what the superuser creates must not lock the owner out.
    pub(super) fn adopt(&self, file: &File, shared_mode: u32) -> io::Result<()> {
        let (root, own) = (self.root.metadata()?, file.metadata()?);
        let is_shared = root.mode() & 0o020 != 0;
        let owner = Some(root.uid()).filter(|owner| own.uid() == 0 && *owner != 0);
        if owner.is_some() || is_shared && own.gid() != root.gid() {
            let explain =
                |error: io::Error| io::Error::new(error.kind(), "this user isn't in the group of the store's folder");
            fchown(file, owner, Some(root.gid())).map_err(explain)?;
        }
        if is_shared { file.set_permissions(Permissions::from_mode(shared_mode)) } else { Ok(()) }
    }
}

/// A new file is for this user alone. A named pipe doesn't block.
pub(super) fn open(folder: &File, name: &str, flags: OFlags) -> io::Result<File> {
    Ok(openat(folder, name, flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?
        .into())
}

pub(super) fn temporary_name() -> String {
    format!("{}.new", task::uuid())
}

pub(super) fn existing<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Creates a folder with its parents, for this user alone.
fn create(folder: &Path) -> io::Result<()> {
    let (false, Some(parent)) = (folder.try_exists()?, folder.parent()) else { return Ok(()) };
    create(parent)?;
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}
