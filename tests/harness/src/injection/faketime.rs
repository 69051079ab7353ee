//! An adjustable wall clock for one child process, based on libfaketime or `clock.c`.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::injection::preload;

/// The wall clock of a child process. Monotonic clocks aren't affected.
pub struct FakeClock {
    library: String,
    folder: tempfile::TempDir,
}

impl FakeClock {
    pub fn new() -> Self {
        let library = find().expect("libfaketime is missing; `cargo xtask needs` installs it");
        Self::with_library(|_| library)
    }

    /// Creates a clock for a program that reads the time in signal handlers, as PostgreSQL does.
    /// libfaketime allocates memory, which would corrupt the heap in a signal handler.
    pub fn signal_safe() -> Self {
        Self::with_library(|folder| preload::compile(folder, include_str!("clock.c")))
    }

    /// Creates a clock. The `library` callback receives the clock's folder, and returns the path of
    /// the library to preload.
    fn with_library(library: impl FnOnce(&Path) -> PathBuf) -> Self {
        // Make the folder readable by everyone, because the child may run as a different user.
        let everybody = Permissions::from_mode(0o755);
        let folder = tempfile::Builder::new()
            .prefix("distlock-it-clock-")
            .permissions(everybody)
            .tempdir()
            .unwrap();
        let clock = Self {
            library: library(folder.path()).to_str().unwrap().to_owned(),
            folder,
        };
        clock.jump_to(0);
        clock
    }

    /// Returns the environment variables that make a child process use this clock.
    pub fn environment(&self) -> [(&'static str, String); 4] {
        [
            ("LD_PRELOAD", self.library.clone()),
            (
                "FAKETIME_TIMESTAMP_FILE",
                self.file().to_str().unwrap().to_owned(),
            ),
            // Disable the cache, or libfaketime would only reread the file every ten seconds.
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ]
    }

    /// Sets the offset between the child's wall clock and the real time. The offset takes effect
    /// the next time that the child reads the clock.
    pub fn jump_to(&self, seconds: i64) {
        // Write a temporary file and rename it, so that the child never reads a partial value.
        let draft = self.folder.path().join("draft");
        std::fs::write(&draft, format!("{seconds:+}\n")).unwrap();
        std::fs::rename(draft, self.file()).unwrap();
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("offset")
    }
}

/// Finds libfaketime. Debian puts it in a folder named after the architecture.
fn find() -> Option<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib")
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let mut places = folders
        .chain([Path::new("/usr/lib").to_owned()])
        .map(|dir| dir.join("faketime/libfaketime.so.1"));
    places.find(|library| library.exists())
}
