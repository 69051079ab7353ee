//! The SQL of a batch. Keys and records are hexadecimal literals, so no character set and no
//! `sql_mode` can change them.
//!
//! A batch is one request, so a client that is paused or cut off holds no row. A batch of several
//! writes returns a list of stamps, which tells who has succeeded. A lone write commits by itself,
//! and the count of its rows tells that.

use std::fmt::{Display, Write};

/// Whether the server is a replica. Without this check, a user with all rights could write there.
pub(super) const IS_READ_ONLY: &str =
    "CONCAT(@@read_only) NOT IN ('0', 'OFF') OR @@innodb_read_only";

pub(super) const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// Longer records travel alone, so that they delay no renewal.
pub(super) const MAX_SHORT_BYTES: usize = 16 << 10;

/// A write that rests on a guess fails if the server's clock is more than this many microseconds
/// ahead of it.
pub(super) const MAX_GUESS_LAG_MICROS: u64 = 100_000;

#[derive(Default)]
pub(super) struct Request {
    /// As a literal. A batch is sorted by it, so two batches can't deadlock.
    pub(super) name: String,
    /// The values of an insert, the assignments of an update, nothing for a deletion, or else a
    /// whole statement.
    pub(super) sql: String,
    /// The stamp that the row has to have for a change, or that an insert gives it.
    pub(super) stamp: u64,
    pub(super) guessed_now: Option<u64>,
}

/// Makes the SQL of a batch, with the prefix as a literal. The flag tells whether the lane has
/// further requests, in this batch or another.
pub(super) type Compose = fn(&str, &[&Request], bool) -> String;

pub(super) fn verbatim(_: &str, batch: &[&Request], _: bool) -> String {
    joined(batch, ";", |request| &request.sql)
}

pub(super) fn read(prefix: &str, batch: &[&Request], _: bool) -> String {
    select(
        prefix,
        &joined(batch, ",", |request| &request.name),
        MAX_SHORT_BYTES,
    )
}

pub(super) fn select(prefix: &str, names: &str, max_len: impl Display) -> String {
    format!(
        "SELECT {NOW}, {IS_READ_ONLY}, name, stamp, LENGTH(record) > {max_len}, \
         IF(LENGTH(record) > {max_len}, '', record) \
         FROM (SELECT 1) one LEFT JOIN distlock_records ON prefix = {prefix} AND name IN ({names})"
    )
}

/// An insert waits if another session has locked the row. That must not hold up other keys, so in a
/// crowd, each name that has a row is left out. The first look finds a row that is being deleted,
/// and the second one a row that is being inserted.
pub(super) fn insert(prefix: &str, batch: &[&Request], is_busy: bool) -> String {
    let into = "INSERT INTO distlock_records (prefix, name, stamp, held_until, expires, record)";
    let values = joined(batch, " UNION ALL ", |Request { name, sql, .. }| {
        format!("SELECT {prefix} p, {name} n, {sql}")
    });
    // A plain duplicate would take a shared lock, and two of those deadlock. With the flag
    // `CLIENT_FOUND_ROWS` of a proxy, a duplicate counts as an affected row, so it also reports an
    // insert id.
    let end = format!(
        "{} ON DUPLICATE KEY UPDATE stamp = LAST_INSERT_ID(stamp)",
        guard(batch)
    );
    if !is_busy {
        return format!("{into} {values} FROM DUAL WHERE {end}");
    }
    let rows = rows(prefix, batch);
    format!(
        "SELECT GROUP_CONCAT(CRC32(name)) INTO @taken {rows}; \
         SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; \
         SELECT CONCAT_WS(',', @taken, GROUP_CONCAT(CRC32(name))) INTO @taken {rows}; \
         START TRANSACTION; \
         {into} SELECT * FROM ({values}) new \
         WHERE NOT FIND_IN_SET(CRC32(n), @taken) AND {end}; \
         SELECT GROUP_CONCAT(stamp) {rows}; COMMIT"
    )
}

/// First locks the rows that nobody else has locked, and notes their stamps. The name of any other
/// row becomes NULL, so none is waited for.
pub(super) fn change(prefix: &str, batch: &[&Request], _: bool) -> String {
    let stamps = if batch.len() == 1 {
        "CONCAT(MAX(stamp))"
    } else {
        "GROUP_CONCAT(stamp)"
    };
    let mut sql = format!(
        "SELECT {stamps} INTO @stamps {} AND {} FOR UPDATE SKIP LOCKED",
        rows(prefix, batch),
        guard(batch)
    );
    let claimed = |batch: &[&Request]| {
        let names = joined(batch, ",", |Request { name, stamp, .. }| {
            format!("IF(FIND_IN_SET('{stamp}', @stamps), {name}, NULL)")
        });
        format!(
            "WHERE prefix = {prefix} AND name IN ({names}) AND stamp IN ({})",
            joined(batch, ",", |request| request.stamp)
        )
    };
    let (deletions, updates): (Vec<&Request>, Vec<_>) =
        batch.iter().partition(|request| request.sql.is_empty());
    for update in updates {
        let _ = write!(
            sql,
            "; UPDATE distlock_records SET {} {}",
            update.sql,
            claimed(&[update])
        );
    }
    if !deletions.is_empty() {
        // A scan would wait for the rows of other keys.
        let _ = write!(
            sql,
            "; DELETE d FROM distlock_records d FORCE INDEX (PRIMARY) {}",
            claimed(&deletions)
        );
    }
    if batch.len() == 1 {
        sql
    } else {
        format!("START TRANSACTION; {sql}; SELECT @stamps; COMMIT")
    }
}

/// After a guess, no read has checked the server. So the write checks that it takes writes, and
/// that the guessed times have just passed.
fn guard(batch: &[&Request]) -> String {
    let guesses = || batch.iter().filter_map(|request| request.guessed_now);
    let Some((first, last)) = guesses().min().zip(guesses().max()) else {
        return "1".to_owned();
    };
    format!(
        "NOT ({IS_READ_ONLY}) AND {NOW} BETWEEN {last} AND {}",
        first.saturating_add(MAX_GUESS_LAG_MICROS)
    )
}

fn rows(prefix: &str, batch: &[&Request]) -> String {
    let names = joined(batch, ",", |request| &request.name);
    format!(
        "FROM distlock_records FORCE INDEX (PRIMARY) WHERE prefix = {prefix} AND name IN ({names})"
    )
}

fn joined<'a, T: Display>(
    batch: &[&'a Request],
    separator: &str,
    part: impl Fn(&'a Request) -> T,
) -> String {
    batch
        .iter()
        .map(|request| part(request).to_string())
        .collect::<Vec<_>>()
        .join(separator)
}

pub(super) fn literal(text: impl AsRef<[u8]>) -> String {
    let digits = text.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let digits: String = digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect();
    format!("x'{digits}'")
}
