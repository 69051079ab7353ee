//! Checks on Windows that the store's folder is on a local drive with NTFS.

use std::fmt::Display;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, Prefix};

use super::url::ON_NETWORK;
use crate::store::Finding;

const CHECK: &str = "file system";

const FIX: &str = "use a local disk with NTFS; processes on several machines need another store";

/// Fails if a folder, which needn't exist yet, is known to be on a network drive.
pub(super) fn refuse_network(folder: &Path) -> io::Result<()> {
    match is_on_network(folder) {
        Ok(true) => Err(io::Error::new(ErrorKind::Unsupported, ON_NETWORK)),
        // `risk` reports a drive that can't be checked.
        Ok(false) | Err(_) => Ok(()),
    }
}

/// Returns a finding if the folder's drive can't be checked. That is so for drives that are mounted
/// through WinFsp or Dokan, such as those of rclone.
pub(super) fn risk(folder: &Path) -> Option<Finding> {
    is_on_network(folder).err().map(|error| unchecked(&error))
}

/// Checks the folder's drive. `test_file` is an unused path on it.
pub(super) fn diagnose(folder: &Path, test_file: &Path) -> Finding {
    risk(folder).unwrap_or_else(|| match try_to_link(test_file) {
        Ok(()) => Finding::ok(CHECK, "the folder is on a local drive"),
        Err(error) => Finding::unknown(
            CHECK,
            format!(
                "the folder's drive makes no hard link ({error}); if it has FAT, a power failure \
                 can lose saved results"
            ),
            FIX,
        ),
    })
}

pub(super) fn unchecked(cause: &impl Display) -> Finding {
    let found = format!(
        "the folder's drive can't be checked ({cause}); if it is shared, a lock can have two \
         holders"
    );
    Finding::unknown(CHECK, found, FIX)
}

fn is_on_network(folder: &Path) -> io::Result<bool> {
    let existing = folder.ancestors().find(|path| path.exists());
    // This resolves a mapped drive or a link to the share behind it.
    let real = existing.unwrap_or(folder).canonicalize()?;
    Ok(match real.components().next() {
        Some(Component::Prefix(prefix)) => {
            matches!(prefix.kind(), Prefix::UNC(..) | Prefix::VerbatimUNC(..))
        }
        _ => false,
    })
}

/// Makes a hard link, which NTFS has and FAT lacks. The standard library can't name a file system.
fn try_to_link(path: &Path) -> io::Result<()> {
    let link = path.with_extension("link");
    let linked = fs::write(path, "").and_then(|()| fs::hard_link(path, &link));
    // A sweep deletes what stays.
    let _ = (fs::remove_file(path), fs::remove_file(link));
    linked
}
