//! Implements the journal, a single file to which all processes append a line for each event.
//!
//! A line is `<stamp> <who> <what>`. The timestamp is a [`Timestamp`]. `who` is a worker
//! (`<client>.<task>`), a client, or `-` for the main process. Each line is one write to a file
//! opened with `O_APPEND`, so lines never interleave, and nothing is lost when a process is killed.
//!
//! Locked functions also log their progress to a second file, using `harness::holders`. Both files
//! use the same clock.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;

use crate::timestamp::Timestamp;

#[derive(Debug)]
pub(crate) struct Journal(File);

impl Journal {
    pub(crate) fn open(path: &Path) -> Journal {
        Journal(
            OpenOptions::new()
                .append(true)
                .create(true)
                .open(path)
                .expect("the journal can be written"),
        )
    }

    pub(crate) fn note(&self, who: &str, what: &str) {
        self.note_at(Timestamp::now(), who, what);
    }

    pub(crate) fn note_at(&self, stamp: Timestamp, who: &str, what: &str) {
        let line = format!("{stamp} {who} {what}\n");
        (&self.0)
            .write_all(line.as_bytes())
            .expect("the journal can be written");
    }
}
