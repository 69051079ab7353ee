//! Checks that the store's folder is on a local NTFS drive. Used only on Windows.

use std::fmt::Display;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, Prefix};

use super::url::ON_NETWORK;
use crate::store::Finding;

const CHECK: &str = "file system";

const FIX: &str = "stop all processes and move the directory, with its saved results, to a local \
    NTFS drive, and then update the URL; to share locks between machines, use a \
    different store";

/// Fails if a folder, which needn't exist yet, is known to be on a network drive.
pub(super) fn refuse_network(folder: &Path) -> io::Result<()> {
    match is_on_network(folder) {
        Ok(true) => Err(io::Error::new(ErrorKind::Unsupported, ON_NETWORK)),
        // Accept a drive that can't be checked. `risk` reports that case separately.
        Ok(false) | Err(_) => Ok(()),
    }
}

/// Returns a finding if the folder's drive can't be checked. This happens with drives that are
/// mounted through WinFsp or Dokan, such as rclone's.
pub(super) fn risk(folder: &Path) -> Option<Finding> {
    is_on_network(folder).err().map(|error| unchecked(&error))
}

/// Checks the folder's drive. `test_file` is an unused path on it.
pub(super) fn diagnose(folder: &Path, test_file: &Path) -> Finding {
    let unwritable = || {
        fs::write(test_file, "")
            .err()
            .map(|error| unchecked(&error))
    };
    risk(folder)
        .or_else(unwritable)
        .unwrap_or_else(|| match try_to_link(test_file) {
            Ok(()) => Finding::ok(CHECK, "the directory is on a local drive"),
            Err(error) => Finding::unknown(
                CHECK,
                format!(
                    "failed to create a hard link in the directory ({error}); if the drive is \
                     formatted as FAT, saved results can be lost in a power failure"
                ),
                FIX,
            ),
        })
}

pub(super) fn unchecked(cause: &impl Display) -> Finding {
    let found = format!(
        "failed to check which kind of drive the directory is on ({cause}); if it is a network \
         drive, a lock can have two holders"
    );
    Finding::unknown(CHECK, found, FIX)
}

fn is_on_network(folder: &Path) -> io::Result<bool> {
    let mut unchecked = None;
    // Also try the ancestors, because a user who can't open the folder may still be able to open a
    // parent on the same drive.
    for path in folder.ancestors().filter(|path| path.exists()) {
        // If the path is a mapped drive or a link to a network share, `canonicalize` returns the
        // share's own path.
        match path.canonicalize() {
            Ok(real) if is_share(&real) => return Ok(true),
            Ok(_) => break,
            Err(error) => unchecked = unchecked.or(Some(error)),
        }
    }
    unchecked.map_or(Ok(false), Err)
}

fn is_share(path: &Path) -> bool {
    let Some(Component::Prefix(prefix)) = path.components().next() else {
        return false;
    };
    matches!(prefix.kind(), Prefix::UNC(..) | Prefix::VerbatimUNC(..))
}

/// Creates a hard link to a file, and then deletes both. The standard library can't report the type
/// of a file system, so we rely on the fact that NTFS supports hard links and FAT doesn't.
fn try_to_link(path: &Path) -> io::Result<()> {
    let link = path.with_extension("link");
    let linked = fs::hard_link(path, &link);

    // If this fails, a sweep deletes the leftover files.
    let _ = (fs::remove_file(path), fs::remove_file(link));
    linked
}
