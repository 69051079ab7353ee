//! The first line of a record file: `distlock file 1 <checksum> <held_until> <expires> <key>`.
//!
//! Searches read only this line. The checksum is a CRC-32C of everything that follows it, including
//! the record.

use crc::{CRC_32_ISCSI, Crc};

use crate::builtin::record::backend::Change;
use crate::builtin::record::format::{escape, unescape};

const VERSION: &str = "distlock file 1 ";

/// An upper bound for the first line. A key has up to 1,024 bytes, and each may be percent-encoded.
pub(super) const MAX_HEAD_BYTES: u64 = 4_096;

/// The maximum number of bytes to read from a file. A record with the largest possible result and
/// 10,000 holders takes up less than a quarter of this.
pub(super) const MAX_FILE_BYTES: u64 = 64 << 20;

static CHECKSUM: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

/// The fields of the first line that a search needs.
pub(super) struct Head {
    pub(super) key: String,
    pub(super) held_until: u64,
    pub(super) expires: u64,
}

/// Returns the content of a key's file, or `None` if the change deletes the record.
pub(super) fn wrap(
    key: &str,
    Change {
        record,
        held_until,
        expires,
        ..
    }: &Change,
) -> Option<String> {
    let rest = format!(
        "{held_until} {expires} {}\n{}",
        escape(key),
        record.as_ref()?
    );
    Some(format!(
        "{VERSION}{:08x} {rest}",
        CHECKSUM.checksum(rest.as_bytes())
    ))
}

/// Returns the record in a file, if the checksum is right and the file belongs to `key`.
pub(super) fn unwrap<'a>(key: &str, file: &'a [u8]) -> Option<&'a str> {
    let (checksum, rest) = str::from_utf8(file)
        .ok()?
        .strip_prefix(VERSION)?
        .split_once(' ')?;

    let is_whole = u32::from_str_radix(checksum, 16) == Ok(CHECKSUM.checksum(rest.as_bytes()));
    (is_whole && head(file)?.key == key).then_some(rest.split_once('\n')?.1)
}

/// Parses the first line of a file, without verifying the checksum.
pub(super) fn head(file: &[u8]) -> Option<Head> {
    let line = str::from_utf8(file.split(|byte| *byte == b'\n').next()?).ok()?;
    let [_, held_until, expires, key] =
        line.strip_prefix(VERSION)?.split(' ').collect::<Vec<_>>()[..]
    else {
        return None;
    };

    Some(Head {
        key: unescape(key)?,
        held_until: held_until.parse().ok()?,
        expires: expires.parse().ok()?,
    })
}
