//! A small file system that a test can fill up. It is mounted in its own namespace, so it doesn't
//! need root, and it disappears when the test process exits.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::processes::daemon::words;
use crate::processes::tied;

const MOUNT: &str = r#"mount -t tmpfs -o size=1m,nr_inodes=1000 none "$0" && echo && exec cat"#;

pub struct Tmpfs {
    /// A process that keeps the namespace alive until its stdin is closed.
    keeper: Child,
    folder: TempDir,
}

impl Tmpfs {
    pub fn mount() -> Tmpfs {
        let folder = tempfile::tempdir().unwrap();
        let mut keeper = Command::new("unshare")
            .args(["-rm", "sh", "-c", MOUNT])
            .arg(folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(keeper.stdout.take().unwrap()).lines();
        assert!(lines.next().is_some(), "a tmpfs can't be mounted");
        Tmpfs { keeper, folder }
    }

    /// Returns the mount point as seen by a program started with [`Self::enter`].
    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the command prefix that runs a program in this file system's namespace.
    pub fn enter(&self) -> Vec<String> {
        let id = self.keeper.id();
        words(&format!(
            "nsenter --target {id} --user --mount --preserve-credentials"
        ))
    }

    pub fn use_up_blocks(&self) {
        let mut file = File::create(self.outside_path().join("filler")).unwrap();
        let error = io::copy(&mut io::repeat(1), &mut file).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
    }

    pub fn use_up_inodes(&self) {
        let create = |number| fs::write(self.outside_path().join(format!("filler-{number}")), "");
        let error = (0..u16::MAX).find_map(|number| create(number).err());
        assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
    }

    pub fn make_read_only(&self) {
        let enter = self.enter();
        let mut mount = Command::new(&enter[0]);
        mount
            .args(&enter[1..])
            .args(["mount", "-o", "remount,bind,ro"]);
        assert!(mount.arg(self.path()).status().unwrap().success());
    }

    /// Returns the mount point as seen by this process.
    fn outside_path(&self) -> PathBuf {
        format!("/proc/{}/root{}", self.keeper.id(), self.path().display()).into()
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        tied::end(&mut self.keeper);
    }
}
