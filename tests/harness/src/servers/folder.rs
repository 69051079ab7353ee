//! Creates a folder for the file store, and reads the store's records without using distlock.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use percent_encoding::percent_decode_str;
use tempfile::TempDir;

use crate::waiting::admission::admit;

/// The minimum free space in `/dev/shm` for us to use it. Each server needs 61 MB, and many servers
/// start at the same time.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Creates a folder in shared memory. Falls back to the disk if there isn't enough space, as in a
/// container with Docker's default of 64 MB.
pub(crate) fn in_memory() -> TempDir {
    let has_room = rustix::fs::statvfs("/dev/shm")
        .is_ok_and(|memory| memory.f_bavail * memory.f_frsize >= MIN_FREE_BYTES);
    let folder = has_room.then(|| tempfile::tempdir_in("/dev/shm").ok());
    folder
        .flatten()
        .unwrap_or_else(|| tempfile::tempdir().unwrap())
}

pub struct Folder(TempDir);

impl Folder {
    /// Creates a folder, in memory if possible, so that no test waits for the disk.
    #[allow(clippy::new_without_default, reason = "it creates a folder")]
    pub fn new() -> Folder {
        admit();

        Folder(in_memory())
    }

    pub fn on_disk() -> Folder {
        Folder(tempfile::tempdir().unwrap())
    }

    /// Returns the store's root folder, which the store itself creates.
    pub fn root(&self) -> PathBuf {
        self.0.path().join("locks")
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.root().display())
    }

    /// Returns all files in the subfolders of `below`, which is relative to the root.
    pub fn files(&self, below: &str) -> Vec<PathBuf> {
        let list = |folder: &Path| {
            fs::read_dir(folder)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
                .collect::<Vec<_>>()
        };
        list(&self.root().join(below))
            .iter()
            .flat_map(|subfolder| list(subfolder))
            .filter(|path| path.is_file() && !path.ends_with(".keep"))
            .collect()
    }

    /// Returns a `(key, label)` pair for each holder, waiter and saved result. The label is
    /// `holds`, `waits` or `result`, or `waited` for a waiter that has expired.
    pub fn entries(&self, below: &str) -> Vec<(String, &'static str)> {
        let records = self
            .files(below)
            .into_iter()
            .filter(|path| path.extension().is_none());
        let mut entries = Vec::new();
        for text in records.filter_map(|path| fs::read_to_string(path).ok()) {
            let (head, record) = text.split_once('\n').unwrap();
            let key = percent_decode_str(head.rsplit(' ').next().unwrap())
                .decode_utf8()
                .unwrap();
            entries.extend(
                kinds(record)
                    .into_iter()
                    .map(|kind| (key.to_string(), kind)),
            );
        }
        entries
    }

    /// Returns the path and first line of every file, recursively. A record's first line contains
    /// its key.
    pub fn contents(&self) -> Vec<String> {
        let (mut paths, mut contents) = (vec![self.root()], Vec::new());
        while let Some(path) = paths.pop() {
            if let Ok(entries) = fs::read_dir(&path) {
                paths.extend(entries.flatten().map(|entry| entry.path()));
            } else if !path.ends_with(".keep")
                && let Ok(text) = fs::read_to_string(&path)
            {
                let head = text.lines().next().unwrap_or_default();
                contents.push(format!("{} {head}", path.display()));
            }
        }
        contents
    }

    /// Simulates the passage of `time` by moving the records' timestamps back. Only records that
    /// would expire within `time` are changed. Don't call this while a lock call is using these
    /// records.
    pub fn age(&self, below: &str, time: Duration) {
        for path in self.files(below) {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let ["distlock", "file", "1", _, rest] = text.splitn(5, ' ').collect::<Vec<_>>()[..]
            else {
                continue;
            };
            if path.extension().is_none() && expires_within(rest.split(' ').nth(1).unwrap(), time) {
                let (rest, new) = (aged(rest, time), self.0.path().join("aged"));
                fs::write(
                    &new,
                    format!("distlock file 1 {:08x} {rest}", crc32c(&rest)),
                )
                .unwrap();
                fs::rename(new, path).unwrap();
            }
        }
    }
}

/// Returns whether `expires`, a Unix timestamp in microseconds, falls within the next `time`.
pub fn expires_within(expires: &str, time: Duration) -> bool {
    let now = UNIX_EPOCH.elapsed().unwrap();
    (now..now + time).contains(&Duration::from_micros(expires.parse().unwrap()))
}

/// Subtracts `time` from every microsecond timestamp in a record, and from its fencing token.
pub fn aged(record: &str, time: Duration) -> String {
    let shift = |word: &str| {
        let digits = word.trim_end();
        match digits.parse::<u128>() {
            Ok(micros) if digits.len() == 16 => {
                format!("{}{}", micros - time.as_micros(), &word[16..])
            }
            _ => word.to_owned(),
        }
    };
    record.split_inclusive([' ', '\n']).map(shift).collect()
}

/// Returns the checksum that the file store uses.
pub fn crc32c(text: &str) -> u32 {
    let step = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !text
        .bytes()
        .fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(byte), step))
}

/// Returns the kind of each entry in a record, using the same labels as [`Folder::entries`].
pub fn kinds(record: &str) -> Vec<&'static str> {
    let now = UNIX_EPOCH.elapsed().unwrap().as_micros();
    let lasts = |until: &str| until.parse::<u128>().unwrap() > now;
    let mut kinds = Vec::new();
    for line in record.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["holds" | "revoked", _, until, ..] if lasts(until) => kinds.push("holds"),
            ["waits", _, until, ..] => kinds.push(if lasts(until) { "waits" } else { "waited" }),
            ["result", until] => {
                kinds.extend(lasts(until).then_some("result"));
                break;
            }
            _ => {}
        }
    }
    kinds
}
