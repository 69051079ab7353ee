//! Builds the SQL for a batch.
//!
//! Keys and records are sent as hexadecimal literals, so they aren't affected by the character set
//! or by `sql_mode`.
//!
//! A batch is a single multi-statement request that includes its own `COMMIT`, so a client that is
//! paused or partitioned never holds a row lock. The transaction returns a list of row stamps (see
//! `table`), which tells each caller whether its write was applied. A write that is sent alone runs
//! in autocommit mode instead, and its caller checks the number of affected rows.
//!
//! Such a write also has a [`Prepared`] form, which saves the server from parsing it.

use std::fmt::{self, Display, Write};
use std::sync::LazyLock;

use mysql_async::Value;

use crate::base::clock::Time;
use crate::builtin::record::format::push_hex;

/// An SQL expression that is true if the server is read-only, such as a replica. We have to check
/// this ourselves, because a user with all privileges can write even to a read-only server.
pub(super) const IS_READ_ONLY: &str =
    "CONCAT(@@read_only) NOT IN ('0', 'OFF') OR @@innodb_read_only";

/// An expression for the server's time, in microseconds since 1970.
pub(super) const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// The size limit for a record in a batch. Longer records are sent alone, so that they don't delay
/// renewals.
pub(super) const MAX_SHORT_BYTES: usize = 16 << 10;

/// How far the server's clock may be ahead of our estimate before a write that relies on the
/// estimate fails.
pub(super) const MAX_GUESS_LAG_MICROS: u64 = 100_000;

/// A request in a batch: a read, a write, or complete SQL.
#[derive(Default)]
pub(super) struct Request {
    /// The key, as an SQL literal. Batches are sorted by key, so that two batches can't deadlock.
    pub(super) name: String,
    /// The complete SQL for [`verbatim`].
    pub(super) sql: String,
    /// The stamp that an update or deletion expects the row to have. `None` for an insert.
    pub(super) old: Option<u64>,
    /// The columns that an insert or an update sets.
    pub(super) new: Option<Columns>,
    /// The estimated server time that the write relies on, if the row wasn't read first.
    pub(super) guess: Option<Guess>,
}

/// The columns that a write sets.
pub(super) struct Columns {
    pub(super) stamp: u64,
    pub(super) held_until: u64,
    pub(super) expires: u64,
    /// The record, as an SQL literal.
    pub(super) record: String,
}

/// An estimate of the server's clock, which the server has to confirm.
#[derive(Clone, Copy)]
pub(super) struct Guess {
    /// The estimate, in microseconds since 1970.
    pub(super) now: u64,
    /// A local time at or after the moment when the estimate was made.
    pub(super) made: Time,
}

impl Guess {
    /// Returns the range that the server's clock must be in for a write that relies on this
    /// estimate to succeed, assuming that the write is sent now.
    ///
    /// The upper bound advances while the write waits for a connection. Waiting doesn't make the
    /// estimate wrong, and failing the write for that reason would cost two more round trips on a
    /// slow link.
    fn window(self) -> (u64, u64) {
        let waited = u64::try_from(self.made.age().as_micros()).unwrap_or_default();
        let last = self.now.saturating_add(waited + MAX_GUESS_LAG_MICROS);
        (self.now, last)
    }
}

/// A write in the form of a single prepared statement. The statement blocks if another session has
/// locked the row. To avoid delaying other requests, a batcher uses this form only if the write is
/// its only request.
pub(super) struct Prepared {
    pub(super) statement: &'static str,
    pub(super) parameters: Vec<Value>,
}

/// Builds the prepared form of a write. `prefix` is an SQL literal.
pub(super) fn prepared(prefix: &str, write: &Request) -> Prepared {
    static STATEMENTS: LazyLock<[String; 3]> = LazyLock::new(|| {
        let guard = format!("NOT ({IS_READ_ONLY}) AND {NOW} BETWEEN ? AND ?");
        let row = format!("prefix = UNHEX(?) AND name = UNHEX(?) AND stamp = ? AND {guard}");
        [
            format!(
                "INSERT INTO distlock_records (stamp, held_until, expires, record, prefix, name) \
                 SELECT ?, ?, ?, UNHEX(?), UNHEX(?), UNHEX(?) FROM DUAL WHERE {guard} \
                 ON DUPLICATE KEY UPDATE stamp = LAST_INSERT_ID(stamp)"
            ),
            format!(
                "UPDATE distlock_records \
                 SET stamp = ?, held_until = ?, expires = ?, record = UNHEX(?) WHERE {row}"
            ),
            format!("DELETE FROM distlock_records WHERE {row}"),
        ]
    });
    let [insert, update, delete] = &*STATEMENTS;

    let digits = |literal: &str| Value::from(literal.trim_matches(['x', '\'']));
    let mut parameters = Vec::with_capacity(9);
    if let Some(new) = &write.new {
        parameters.extend([new.stamp, new.held_until, new.expires].map(Value::from));
        parameters.push(digits(&new.record));
    }
    parameters.extend([digits(prefix), digits(&write.name)]);
    parameters.extend(write.old.map(Value::from));

    let any_time = (0, i64::MAX.cast_unsigned());
    let (first, last) = write.guess.map_or(any_time, Guess::window);
    parameters.extend([first, last].map(Value::from));

    let statement = match (write.old, &write.new) {
        (None, _) => insert,
        (Some(_), Some(_)) => update,
        (Some(_), None) => delete,
    };
    Prepared {
        statement,
        parameters,
    }
}

/// A function that builds a batch's SQL from the key prefix (as an SQL literal) and the requests.
/// The `bool` argument is `true` if the batcher is busy, meaning that this batch has several
/// requests or another batch is in flight.
pub(super) type Compose = fn(&str, &[&Request], bool) -> String;

/// Joins the requests' SQL without changing it.
pub(super) fn verbatim(_: &str, batch: &[&Request], _: bool) -> String {
    joined(batch, ";", |sql, request| sql.write_str(&request.sql))
}

/// Builds the `SELECT` for a batch of reads.
pub(super) fn read(prefix: &str, batch: &[&Request], _: bool) -> String {
    select(prefix, &names(batch), MAX_SHORT_BYTES)
}

/// Builds a `SELECT` for the rows listed in `names`.
///
/// The columns are the time, the read-only flag, the name, the stamp, whether the record exceeds
/// `max_len`, and the record itself (empty if it is too long). The outer join ensures that the time
/// and the read-only flag are returned even if no row matches.
pub(super) fn select(prefix: &str, names: &str, max_len: impl Display) -> String {
    format!(
        "SELECT {NOW}, {IS_READ_ONLY}, name, stamp, LENGTH(record) > {max_len}, \
         IF(LENGTH(record) > {max_len}, '', record) \
         FROM (SELECT 1) one LEFT JOIN distlock_records ON prefix = {prefix} AND name IN ({names})"
    )
}

/// Builds the SQL for a batch of inserts.
///
/// An insert blocks if another session has locked the row. To avoid delaying other keys, a busy
/// batcher first finds the keys that already have a row, and skips them. This takes two reads:
/// `READ COMMITTED` sees rows that are being deleted, and `READ UNCOMMITTED` sees rows that are
/// being inserted.
pub(super) fn insert(prefix: &str, batch: &[&Request], is_busy: bool) -> String {
    let into = "INSERT INTO distlock_records (prefix, name, stamp, held_until, expires, record)";
    let values = joined(batch, " UNION ALL ", |sql, Request { name, new, .. }| {
        new.iter().try_for_each(|new| {
            write!(
                sql,
                "SELECT {prefix} p, {name} n, {} s, {} h, {} e, {} r",
                new.stamp, new.held_until, new.expires, new.record
            )
        })
    });

    // Use `ON DUPLICATE KEY UPDATE`, because a duplicate-key error takes a shared lock, and two
    // sessions that hold such locks can deadlock. `LAST_INSERT_ID` lets us recognize a duplicate by
    // its insert ID. The number of affected rows isn't enough, because it includes duplicates if a
    // proxy sets `CLIENT_FOUND_ROWS`.
    let end = format!(
        "{} ON DUPLICATE KEY UPDATE stamp = LAST_INSERT_ID(stamp)",
        guard(batch, "n")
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

/// Builds the SQL for a batch of updates and deletions.
///
/// The SQL first locks the rows with `SKIP LOCKED`, and saves their stamps in `@stamps`. If a
/// write's expected stamp isn't in that list, the write looks up NULL instead of its key, and
/// matches nothing. This way, no write waits for another session's row lock.
pub(super) fn change(prefix: &str, batch: &[&Request], _: bool) -> String {
    debug_assert!(
        batch.iter().all(|request| request.old.is_some()),
        "a write without an expected stamp is an insert"
    );

    let stamps = if batch.len() == 1 {
        "CONCAT(MAX(stamp))"
    } else {
        "GROUP_CONCAT(stamp)"
    };
    let mut sql = format!(
        "SELECT {stamps} INTO @stamps {} AND {} FOR UPDATE SKIP LOCKED",
        rows(prefix, batch),
        guard(batch, "name")
    );

    let claimed = |batch: &[&Request]| {
        let stamp = |request: &Request| request.old.unwrap_or_default();
        let names = joined(batch, ",", |sql, request| {
            let (name, stamp) = (&request.name, stamp(request));
            write!(sql, "IF(FIND_IN_SET('{stamp}', @stamps), {name}, NULL)")
        });
        let stamps = joined(batch, ",", |sql, request| write!(sql, "{}", stamp(request)));
        format!("WHERE prefix = {prefix} AND name IN ({names}) AND stamp IN ({stamps})")
    };

    let mut deletions = Vec::new();
    for request in batch {
        let Some(new) = &request.new else {
            deletions.push(*request);
            continue;
        };
        let _ = write!(
            sql,
            "; UPDATE distlock_records \
             SET stamp = {}, held_until = {}, expires = {}, record = {} {}",
            new.stamp,
            new.held_until,
            new.expires,
            new.record,
            claimed(&[request])
        );
    }

    if !deletions.is_empty() {
        // Force the index, because a table scan would wait for the row locks of other keys.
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

/// Builds an SQL condition for the writes that rely on the cache instead of reading their row
/// first.
///
/// The condition checks what the read would have told us: the server must be writable, and its
/// clock must agree with each write's estimate. The batch's other writes are exempt, and are
/// identified by their key in `column`.
fn guard(batch: &[&Request], column: &str) -> String {
    let windows = batch.iter().filter_map(|request| request.guess);
    let common = windows
        .map(Guess::window)
        .reduce(|one, other| (one.0.max(other.0), one.1.min(other.1)));
    let Some((first, last)) = common else {
        return "1".to_owned();
    };

    let guard = format!("NOT ({IS_READ_ONLY}) AND {NOW} BETWEEN {first} AND {last}");
    let mut others = batch.to_vec();
    others.retain(|request| request.guess.is_none());
    if others.is_empty() {
        guard
    } else {
        format!("({guard} OR {column} IN ({}))", names(&others))
    }
}

/// Builds the `FROM` and `WHERE` clauses for the rows of a batch.
fn rows(prefix: &str, batch: &[&Request]) -> String {
    let names = names(batch);
    format!(
        "FROM distlock_records FORCE INDEX (PRIMARY) WHERE prefix = {prefix} AND name IN ({names})"
    )
}

/// Lists the keys of a batch.
fn names(batch: &[&Request]) -> String {
    joined(batch, ",", |sql, request| sql.write_str(&request.name))
}

/// Formats each request with `part`, and joins the results with `separator`.
fn joined(
    batch: &[&Request],
    separator: &str,
    part: impl Fn(&mut String, &Request) -> fmt::Result,
) -> String {
    let mut sql = String::with_capacity(64 * batch.len());
    for (index, request) in batch.iter().enumerate() {
        if index > 0 {
            sql.push_str(separator);
        }
        // Writing to a `String` can't fail.
        let _ = part(&mut sql, request);
    }
    sql
}

/// Returns a hexadecimal SQL literal.
pub(super) fn literal(text: impl AsRef<[u8]>) -> String {
    let bytes = text.as_ref();
    let mut literal = String::with_capacity(2 * bytes.len() + 3);
    literal.push_str("x'");
    push_hex(&mut literal, bytes);
    literal.push('\'');
    literal
}
