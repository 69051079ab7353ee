//! The file store's `doctor` checks, which cover the folder's file system, location and
//! permissions.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Access, access};

use super::tree::Tree;
use crate::builtin::ServerCheck;
use crate::builtin::hazard::Hazard;
use crate::store::{Finding, Severity};

/// The number of files in each subfolder whose permissions are checked.
const MAX_SAMPLES: usize = 100;

const CHECK: &str = "file system";

const FIX: &str = "stop all processes and move the directory, with its saved results, to a local \
    disk or a named volume, and then update the URL; to share locks between machines, use a \
    different store";

pub(super) fn diagnose(tree: &Tree) -> Vec<Finding> {
    [
        Some(file_system(&tree.root)),
        super::diagnose_location(&tree.root),
        rights(tree),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Returns the finding that replaces all others if the checks couldn't run.
pub(super) fn unchecked(cause: &io::Error) -> Finding {
    let found = format!("failed to check the store's directory ({cause})");
    Finding::unknown(CHECK, found, FIX)
}

/// Returns a finding to log if the file system isn't known to be local. Always returns `None`
/// outside Linux, where we can't detect the file system's type and would warn at every startup.
pub(super) fn risk(folder: &Path) -> Option<Finding> {
    let is_risk =
        |finding: &Finding| matches!(finding.severity, Severity::Error | Severity::Unknown);
    Some(file_system(folder)).filter(|finding| cfg!(target_os = "linux") && is_risk(finding))
}

/// Returns the hazard of a [`risk`], if the file system is known to be unsafe.
pub(super) fn hazard(risk: &Finding) -> Option<Hazard> {
    (risk.severity == Severity::Error)
        .then(|| Hazard::new(ServerCheck::Persistence, &*risk.found, FIX))
}

/// Looks for a subfolder or file that this user can't use. If there is none, looks for one that the
/// root's group can't use.
fn rights(tree: &Tree) -> Option<Finding> {
    let is_shared = tree.root.metadata().ok()?.mode() & 0o020 != 0;

    let with_files = |folder: PathBuf| {
        let files = fs::read_dir(&folder)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        [folder].into_iter().chain(
            files
                .filter(|file| file.file_name().is_some_and(|name| name.len() == 64))
                .take(MAX_SAMPLES),
        )
    };

    let subfolders = (0..=255).map(|number| tree.subfolder_path(number));
    let problems = [tree.records()]
        .into_iter()
        .chain(subfolders.flat_map(with_files))
        .filter_map(|path| {
            let found = path.metadata().ok()?;
            let needed = if found.is_dir() {
                Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK
            } else {
                Access::READ_OK
            };
            match access(&path, needed) {
                Err(rustix::io::Errno::ACCESS) => Some((Severity::Error, "the current user", path)),
                _ => (is_shared && found.mode() & 0o040 == 0).then_some((
                    Severity::Warning,
                    "the directory's group",
                    path,
                )),
            }
        });

    let (severity, who, path) = problems.max()?;
    let fix = "add every user who shares the locks to the directory's group, then run `chgrp -R \
        <group>` and `chmod -R g+rwX` on the directory, which also shares any other files in it";
    Some(Finding::problem(
        severity,
        "permissions",
        format!("{who} can't use `{}`", path.display()),
        fix,
    ))
}

/// Checks the type of the file system that the folder is on.
#[cfg(target_os = "linux")]
fn file_system(folder: &Path) -> Finding {
    // Mask the type to its 32 significant bits, because it is signed on some platforms.
    match rustix::fs::statfs(folder).map(|system| i128::from(system.f_type) & 0xFFFF_FFFF) {
        Ok(magic) => judge(magic),
        Err(error) => Finding::unknown(CHECK, error.to_string(), FIX),
    }
}

#[cfg(not(target_os = "linux"))]
fn file_system(_: &Path) -> Finding {
    Finding::unknown(
        CHECK,
        "distlock can only detect network file systems on Linux",
        FIX,
    )
}

/// Returns the finding for a file system, given its magic number from `statfs(2)`.
#[cfg(target_os = "linux")]
fn judge(magic: i128) -> Finding {
    let keep = "stop all processes and move the directory, with its saved results, to a local \
        disk or a container volume, and then update the URL";
    let shared = match magic {
        0x6969 => "NFS",
        0x517B | 0xFF53_4D42 | 0xFE53_4D42 => "SMB",
        0x0102_1997 => "9P",
        0x00C3_6400 => "Ceph",
        0x5346_414F | 0x6B41_4653 => "AFS",
        0x0BD0_0BD0 | 0x0116_1970 | 0x7461_636F | 0x4750_4653 => "a cluster file system",
        0x6573_5546 => "FUSE",
        0x6A65_6A63 => "a Docker Desktop bind mount",
        0x786F_4256 | 0x7C7C_6673 | 0xBACB_ACBC => "a virtual machine's shared folder",
        // tmpfs and ramfs.
        0x0102_1994 | 0x8584_58F6 => {
            return Finding::warning(
                CHECK,
                "the directory is on an in-memory file system, so saved results will be lost on \
                 reboot",
                keep,
            );
        }
        // overlayfs.
        0x794C_7630 => {
            return Finding::warning(
                CHECK,
                "the directory is in the container's writable layer, so its locks aren't shared \
                 with other containers",
                keep,
            );
        }
        // ext2 to ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, JFS, ReiserFS, NILFS and UBIFS.
        0xEF53 | 0x5846_5342 | 0x9123_683E | 0x2FC1_2FC1 | 0xF2F5_2010 | 0xCA45_1A4E
        | 0x3153_464A | 0x5265_4973 | 0x3434 | 0x2405_1905 => {
            return Finding::ok(CHECK, "the directory is on a local disk");
        }
        _ => {
            let found = format!(
                "the directory is on an unrecognized file system (type {magic:#x}); if the file \
                 system is shared between machines, a lock can have two holders"
            );
            return Finding::unknown(CHECK, found, FIX);
        }
    };

    Finding::error(
        CHECK,
        format!(
            "the directory is on {shared}, where caching and clock skew can cause a lock to have \
             two holders"
        ),
        FIX,
    )
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_local_file_system_is_ok() {
        let (nfs, docker_desktop, beegfs, ext4) = (0x6969, 0x6A65_6A63, 0x1983_0326, 0xEF53);
        assert_eq!(
            [nfs, docker_desktop, beegfs, ext4].map(|magic| judge(magic).severity),
            [
                Severity::Error,
                Severity::Error,
                Severity::Unknown,
                Severity::Ok
            ]
        );
        assert_eq!(
            file_system(Path::new("/dev/shm")).severity,
            Severity::Warning
        );
        assert!(hazard(&judge(nfs)).is_some() && hazard(&judge(beegfs)).is_none());
    }
}
