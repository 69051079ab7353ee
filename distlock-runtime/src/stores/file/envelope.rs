//! The first line of a file. It has what a search needs, and a checksum of all that follows.

use crc::{CRC_32_ISCSI, Crc};

use crate::stores::record::backend::Change;
use crate::stores::record::format::{escape, unescape};

const VERSION: &str = "distlock file 1 ";

/// A key has 1,024 bytes, and each may be percent-encoded.
pub(super) const MAX_HEAD_BYTES: u64 = 4_096;

static CHECKSUM: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

pub(super) struct Head {
    pub(super) key: String,
    pub(super) held_until: u64,
    pub(super) expires: u64,
}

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

/// Returns the record, if the file is whole and is that of `key`.
pub(super) fn unwrap<'a>(key: &str, file: &'a [u8]) -> Option<&'a str> {
    let (checksum, rest) = str::from_utf8(file)
        .ok()?
        .strip_prefix(VERSION)?
        .split_once(' ')?;
    let is_whole = u32::from_str_radix(checksum, 16) == Ok(CHECKSUM.checksum(rest.as_bytes()));
    (is_whole && head(file)?.key == key).then_some(rest.split_once('\n')?.1)
}

/// Reads the beginning of a file, without a look at its checksum.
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
