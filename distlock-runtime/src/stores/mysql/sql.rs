//! Builds the SQL of a batch. Keys and records are hexadecimal literals, so no character set and no
//! `sql_mode` can change them.
//!
//! A batch is one multi-statement request that includes its `COMMIT`, so a client that is paused or
//! partitioned holds no row lock. A transaction returns a list of stamps, from which each caller
//! learns whether its write was made. A lone write runs in autocommit mode, and its count of
//! affected rows tells the same.
//!
//! A lone write also has a [`Prepared`] form, which spares the server from parsing it.

use std::fmt::{Display, Write};
use std::sync::LazyLock;

use mysql_async::Value;

/// An expression for whether the server is read-only, as a replica is. Without this check, a user
/// with all privileges could write there.
pub(super) const IS_READ_ONLY: &str =
    "CONCAT(@@read_only) NOT IN ('0', 'OFF') OR @@innodb_read_only";

/// An expression for the server's time, in microseconds since 1970.
pub(super) const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// The size limit for a record in a batch. Longer records are sent alone, so that they don't delay
/// renewals.
pub(super) const MAX_SHORT_BYTES: usize = 16 << 10;

/// How far the server's clock may be ahead of a guessed time. Beyond this, the write fails.
pub(super) const MAX_GUESS_LAG_MICROS: u64 = 100_000;

/// One member of a batch.
#[derive(Default)]
pub(super) struct Request {
    /// The key, as an SQL literal. A batch is sorted by it, so two batches can't deadlock.
    pub(super) name: String,
    /// The values of an insert, the assignments of an update, or the complete SQL for [`verbatim`].
    /// Empty for a read or a deletion.
    pub(super) sql: String,
    /// The stamp that an update or a deletion expects, or that an insert writes.
    pub(super) stamp: u64,
    /// The time that the write assumes, if it is based on a guess.
    pub(super) guessed_now: Option<u64>,
    pub(super) prepared: Option<Prepared>,
}

/// A write as one statement with parameters. It waits if another session has locked its row, so it
/// is only for a batcher that isn't busy.
pub(super) struct Prepared {
    pub(super) statement: &'static str,
    pub(super) parameters: Vec<Value>,
}

/// The columns that a write sets.
pub(super) struct Columns<'a> {
    pub(super) stamp: u64,
    pub(super) held_until: u64,
    pub(super) expires: u64,
    /// An SQL literal.
    pub(super) record: &'a str,
}

/// Builds the prepared form of a write. `prefix` and `name` are SQL literals. Without an `old`
/// stamp, this is an insert, and without `new` columns a deletion.
pub(super) fn prepared(
    [prefix, name]: [&str; 2],
    old: Option<u64>,
    new: Option<&Columns<'_>>,
    guessed_now: Option<u64>,
) -> Prepared {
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
    let mut parameters = Vec::new();
    if let Some(new) = new {
        parameters.extend([new.stamp, new.held_until, new.expires].map(Value::from));
        parameters.push(digits(new.record));
    }
    parameters.extend([digits(prefix), digits(name)]);
    parameters.extend(old.map(Value::from));
    let times = guessed_now.map_or([0, i64::MAX.cast_unsigned()], |guess| {
        [guess, guess.saturating_add(MAX_GUESS_LAG_MICROS)]
    });
    parameters.extend(times.map(Value::from));
    let statement = match (old, new) {
        (None, _) => insert,
        (Some(_), Some(_)) => update,
        (Some(_), None) => delete,
    };
    Prepared {
        statement,
        parameters,
    }
}

/// Builds the SQL of a batch from the prefix (as a literal) and the members. The flag tells whether
/// the batcher is busy: it has several requests, in this batch or in flight.
pub(super) type Compose = fn(&str, &[&Request], bool) -> String;

/// Returns the members' SQL as it is.
pub(super) fn verbatim(_: &str, batch: &[&Request], _: bool) -> String {
    joined(batch, ";", |request| &request.sql)
}

/// Builds the `SELECT` for a batch of reads.
pub(super) fn read(prefix: &str, batch: &[&Request], _: bool) -> String {
    select(
        prefix,
        &joined(batch, ",", |request| &request.name),
        MAX_SHORT_BYTES,
    )
}

/// Builds a `SELECT` of the rows `names`. Its columns are the time, the read-only flag, the name,
/// the stamp, whether the record exceeds `max_len`, and the record unless it does. The outer join
/// returns the first two even if no row matches.
pub(super) fn select(prefix: &str, names: &str, max_len: impl Display) -> String {
    format!(
        "SELECT {NOW}, {IS_READ_ONLY}, name, stamp, LENGTH(record) > {max_len}, \
         IF(LENGTH(record) > {max_len}, '', record) \
         FROM (SELECT 1) one LEFT JOIN distlock_records ON prefix = {prefix} AND name IN ({names})"
    )
}

/// Builds the SQL for a batch of inserts.
///
/// An insert waits if another session has locked the row. That must not delay other keys, so a busy
/// batcher first collects the names that have a row, and leaves those out. The `READ COMMITTED`
/// read finds a row that is being deleted, and the `READ UNCOMMITTED` read a row that is being
/// inserted.
pub(super) fn insert(prefix: &str, batch: &[&Request], is_busy: bool) -> String {
    let into = "INSERT INTO distlock_records (prefix, name, stamp, held_until, expires, record)";
    let values = joined(batch, " UNION ALL ", |Request { name, sql, .. }| {
        format!("SELECT {prefix} p, {name} n, {sql}")
    });
    // A plain duplicate-key error would take a shared lock, and two of those deadlock. If a proxy
    // sets `CLIENT_FOUND_ROWS`, a duplicate counts as an affected row, so `LAST_INSERT_ID` marks it
    // with an insert id.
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

/// Builds the SQL for a batch of updates and deletions.
///
/// It first locks the rows with `SKIP LOCKED`, and saves their stamps in `@stamps`. Each write then
/// names its row only if the expected stamp is in that list, and NULL otherwise. So no write waits
/// for another session's row lock.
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

/// Builds the condition for writes that are based on a guess, and so had no read to check the
/// server. The server must be writable, and all guessed times must have just passed. Returns `1` if
/// there are no guesses.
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

/// Builds the `FROM` and `WHERE` clauses for the rows of a batch.
fn rows(prefix: &str, batch: &[&Request]) -> String {
    let names = joined(batch, ",", |request| &request.name);
    format!(
        "FROM distlock_records FORCE INDEX (PRIMARY) WHERE prefix = {prefix} AND name IN ({names})"
    )
}

/// Formats each member with `part`, and joins the texts.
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

/// Returns a hexadecimal SQL literal.
pub(super) fn literal(text: impl AsRef<[u8]>) -> String {
    let digits = text.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let digits: String = digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect();
    format!("x'{digits}'")
}
