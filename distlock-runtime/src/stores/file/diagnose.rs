//! Judges the file system that has the folder.

use std::path::Path;

use crate::store::Finding;

const CHECK: &str = "file system";

const FIX: &str = "use a local disk; processes on several machines need another store";

#[cfg(target_os = "linux")]
pub(super) fn file_system(folder: &Path) -> Finding {
    // The type is signed on some platforms, and has 32 bits on all.
    match rustix::fs::statfs(folder).map(|system| i128::from(system.f_type) & 0xFFFF_FFFF) {
        Ok(magic) => judge(magic),
        Err(error) => Finding::unknown(CHECK, error.to_string(), FIX),
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn file_system(_: &Path) -> Finding {
    Finding::unknown(CHECK, "distlock recognizes network file systems only on Linux", FIX)
}

/// The numbers are those of `statfs(2)`.
#[cfg(target_os = "linux")]
fn judge(magic: i128) -> Finding {
    let keep = "use a folder on a disk, or a volume";
    let shared = match magic {
        0x6969 => "NFS",
        0x517B | 0xFF53_4D42 | 0xFE53_4D42 => "SMB",
        0x0102_1997 => "9P",
        0x00C3_6400 => "Ceph",
        0x5346_414F | 0x6B41_4653 => "AFS",
        0x0BD0_0BD0 | 0x0116_1970 | 0x7461_636F | 0x4750_4653 => "a cluster file system",
        0x6573_5546 => "FUSE",
        0x0102_1994 | 0x8584_58F6 => {
            return Finding::warning(CHECK, "the folder is in memory, so a reboot loses saved results", keep);
        }
        0x794C_7630 => {
            return Finding::warning(CHECK, "the folder is in a container's own layer, which others don't share", keep);
        }
        _ => return Finding::ok(CHECK, "the folder is on a local disk"),
    };
    Finding::error(
        CHECK,
        format!("the folder is on {shared}, where caches and clocks can give a lock two holders"),
        FIX,
    )
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::store::Severity;

    #[test]
    fn a_network_file_system_is_an_error() {
        let (nfs, cifs, ext4) = (0x6969, 0xFF53_4D42, 0xEF53);
        assert_eq!(
            [nfs, cifs, ext4].map(|magic| judge(magic).severity),
            [Severity::Error, Severity::Error, Severity::Ok]
        );
        assert_eq!(file_system(Path::new("/dev/shm")).severity, Severity::Warning);
    }
}
