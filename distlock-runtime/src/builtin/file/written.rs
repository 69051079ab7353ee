//! The outcome of a compare-and-swap on a file, on Unix and on Windows.

use std::fs::File;
use std::io;

/// The outcome of a write. A failure before the record changes is returned as an error instead.
pub(super) enum Written {
    /// The record is unchanged, and the store should try again. Usually, another writer has changed
    /// or locked it.
    Conflict,
    /// The record is in place, and synced if it has to be.
    Done,
    /// The record is in place, but the final sync failed. Other processes can see the change, but a
    /// power failure may undo it.
    Unsynced(io::Error),
}

impl Written {
    /// Completes a write by syncing `file`, once the record is in place.
    pub(super) fn after_syncing(file: &File) -> Written {
        match file.sync_all() {
            Ok(()) => Written::Done,
            Err(error) => Written::Unsynced(error),
        }
    }
}
