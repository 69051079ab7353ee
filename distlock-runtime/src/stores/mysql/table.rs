//! The statements. Keys and records are hexadecimal literals, so no character set and no `sql_mode` can change them.

use std::fmt::{self, Write};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use super::cache::Cache;
use super::connection::IS_READ_ONLY;
use super::diagnose;
use super::errors::read_only;
use super::lane::{Answer, Kind, Lane, Request};
use super::pool::Pool;
use crate::store::{Cause, Finding, StoreError};
use crate::stores::record::backend::{Backend, Change, Found, Page, Reply, Search, damaged};
use crate::sync::Mutex;

const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// Longer records travel alone, so that they delay no renewal.
const SHORT: usize = 16 << 10;

const PAGE: usize = 1_000;

/// A write that rests on a guess fails if the server's clock is more than this many microseconds ahead of it.
const MAX_GUESS_LAG: u64 = 100_000;

/// Changes nothing, and needs all rights that a lock needs. `INSERT` comes first, since a user without it can't acquire a lock.
const RIGHTS: &str = "INSERT INTO distlock_records SELECT * FROM distlock_records WHERE 0; \
    UPDATE distlock_records SET stamp = stamp WHERE 0; DELETE FROM distlock_records WHERE 0";

/// How often the other hosts are asked whether they take writes.
const SURVEY_PERIOD: Duration = Duration::from_secs(30);

/// How long `connect` waits for their answers.
const SURVEY_WAIT: Duration = Duration::from_millis(250);

pub(super) struct Table {
    pool: Arc<Pool>,
    cache: Mutex<Cache>,
    has_rights: AtomicBool,
    /// As a literal.
    prefix: String,
    reads: Lane,
    /// Only these can wait for another session, so they share no batch with renewals.
    inserts: Lane,
    changes: Lane,
    long: Lane,
    other: Lane,
}

impl Table {
    pub(super) fn new(pool: Pool, prefix: &str) -> Table {
        let (pool, prefix) = (Arc::new(pool), literal(prefix));
        let lane = |most_requests, is_repeatable, compose| {
            Lane::new(&pool, &prefix, Kind { most_requests, is_repeatable, compose })
        };
        let (reads, inserts, changes) = (lane(256, true, read), lane(32, false, insert), lane(32, false, change));
        let (long, other) = (lane(1, false, statements), lane(1, true, statements));
        Table { pool, cache: Mutex::default(), has_rights: false.into(), prefix, reads, inserts, changes, long, other }
    }

    /// Returns the rows of the first statement. It also reads the clock.
    async fn query(&self, sql: String) -> Reply<Vec<Vec<Vec<u8>>>> {
        let Answer { outcomes, sent, .. } = self.other.ask(String::new(), format!("SELECT {NOW}; {sql}")).await?;
        let now = outcomes.first().and_then(|clock| parse(clock.rows.first()?.first()?));
        self.cache.lock().clock = now.map(|now| (now, sent));
        Ok(outcomes.get(1).map(|first| first.rows.clone()).unwrap_or_default())
    }

    /// No lock is acquired that our user couldn't renew or release.
    async fn check_rights(&self) -> Reply<()> {
        if !self.has_rights.load(Ordering::Relaxed) {
            self.query(RIGHTS.to_owned()).await.map_err(StoreError::nothing_done)?;
            self.has_rights.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Surveys the other hosts in the background, and waits at most `time` for that.
    async fn survey(&self, period: Duration, time: Duration) {
        let pool = self.pool.clone();
        let _ = timeout(time, tokio::spawn(async move { pool.servers.survey(period).await })).await;
    }

    /// Reads the answer to [`select`]. Returns `None` if the record is too long for it.
    fn found(&self, key: &str, Answer { outcomes, sent, .. }: &Answer) -> Reply<Option<Found<u64>>> {
        let unreadable = || damaged(&self.locate(key));
        let rows = outcomes.first().map_or(&[][..], |first| &first.rows);
        let Some([now, is_read_only, ..]) = rows.first().map(Vec::as_slice) else { return Err(unreadable()) };
        if is_read_only != b"0" {
            self.pool.clear();
            return Err(read_only(&self.pool.address().target.to_string()));
        }
        let is_ours = |row: &&[Vec<u8>]| row.first().is_some_and(|name| name == key.as_bytes());
        let record = match rows.iter().filter_map(|row| row.get(2..)).find(is_ours) {
            None => None,
            Some([_, _, is_long, _]) if is_long == b"1" => return Ok(None),
            Some([_, stamp, _, record]) => Some(parse(record).zip(parse(stamp)).ok_or_else(unreadable)?),
            Some(_) => return Err(unreadable()),
        };
        let now = parse(now).ok_or_else(unreadable)?;
        let mut cache = self.cache.lock();
        cache.clock = Some((now, *sent));
        cache.note(key, record.as_ref());
        Ok(Some(Found { record, now }))
    }
}

impl Backend for Table {
    /// A random number that each write replaces.
    type Version = u64;
    /// The last name of a page, as a literal.
    type Cursor = String;

    fn guess(&self, key: &str) -> Option<Found<u64>> {
        self.cache.lock().guess(key)
    }

    async fn get(&self, key: &str) -> Reply<Found<u64>> {
        if let Some(found) = self.found(key, &self.reads.ask(literal(key), String::new()).await?)? {
            return Ok(found);
        }
        let whole = self.long.ask(String::new(), select(&self.prefix, &literal(key), u32::MAX)).await;
        self.found(key, &whole.map_err(StoreError::nothing_done)?)?.ok_or_else(|| damaged(&self.locate(key)))
    }

    async fn put_if(&self, key: &str, old: Option<u64>, change: Change) -> Reply<bool> {
        self.check_rights().await?;
        let Change { record, held_until, expires, guessed_now, .. } = change;
        let (prefix, name) = (&self.prefix, literal(key));
        let is_long = record.as_ref().is_some_and(|record| record.len() > SHORT);
        // The seed of `fastrand` may be the same in two processes.
        let (high, low) = crate::task::uuid().as_u64_pair();
        let stamp = (high ^ low).max(1);
        // After a guess, no read has checked the server.
        let guard = guessed_now.map_or("1".to_owned(), |now| {
            format!("NOT ({IS_READ_ONLY}) AND {NOW} BETWEEN {now} AND {}", now.saturating_add(MAX_GUESS_LAG))
        });
        // With a stamp that `claim` has not found, the name is NULL, so no row is waited for.
        let row = |old| {
            format!(
                "prefix = {prefix} AND name = IF(FIND_IN_SET('{old}', @stamps), {name}, NULL) AND stamp = {old} AND {guard}"
            )
        };
        let statement = match (old, record.as_ref().map(literal)) {
            (None, None) => return Ok(true),
            // A plain duplicate would take a shared lock, and two of those deadlock. With the flag `CLIENT_FOUND_ROWS` of a proxy, a
            // duplicate counts as an affected row, so it also reports an insert id.
            (None, Some(record)) => format!(
                "INSERT INTO distlock_records (prefix, name, stamp, held_until, expires, record) \
                 SELECT {prefix}, {name}, {stamp}, {held_until}, {expires}, {record} FROM DUAL WHERE {guard} \
                 ON DUPLICATE KEY UPDATE stamp = LAST_INSERT_ID(stamp)"
            ),
            (Some(old), Some(record)) => format!(
                "UPDATE distlock_records SET stamp = {stamp}, held_until = {held_until}, expires = {expires}, record = {record} WHERE {}",
                row(old)
            ),
            (Some(old), None) => format!("DELETE FROM distlock_records WHERE {}", row(old)),
        };
        let answer = match old {
            _ if is_long => self.long.ask(String::new(), claim(prefix, &name) + &statement).await,
            None => self.inserts.ask(name, statement).await,
            Some(_) => self.changes.ask(name, statement).await,
        };
        let Answer { outcomes, before_last, is_alone, .. } = match answer {
            Err(error) if error.is(Cause::LockTimeout) => return Ok(false),
            answer => answer?,
        };
        // After several statements comes the commit.
        let own = outcomes.iter().rev().nth(before_last + usize::from(!is_alone));
        let own = own.ok_or_else(|| StoreError::unanswered(format!("{self:?} has answered only a part of a batch")))?;
        let is_written = own.affected == 1 && !own.has_insert_id;
        if is_written {
            self.cache.lock().note(key, record.map(|record| (record, stamp)).as_ref());
        }
        Ok(is_written)
    }

    /// It goes by the primary key. An index on the times would deadlock with the writers.
    async fn keys(&self, search: Search, from: Option<String>) -> Reply<Page<String>> {
        if search == Search::Expired {
            self.survey(SURVEY_PERIOD, Duration::ZERO).await;
        }
        let test = if search == Search::Held { "held_until >" } else { "expires <=" };
        let (prefix, from) = (&self.prefix, from.unwrap_or_else(|| literal("")));
        let sql = format!(
            "SELECT name, {test} {NOW} FROM distlock_records WHERE prefix = {prefix} AND name > {from} ORDER BY name LIMIT {PAGE}"
        );
        let rows = self.query(sql).await?;
        let found = rows.iter().filter(|row| row.last().is_some_and(|is_found| is_found == b"1"));
        let next = rows.get(PAGE - 1).and_then(|last| last.first()).map(literal);
        Ok((found.filter_map(|row| parse(row.first()?)).collect(), next))
    }

    async fn connect(&self) -> Reply<()> {
        self.query("DO 0".to_owned()).await.map_err(StoreError::nothing_done)?;
        self.survey(SURVEY_PERIOD, SURVEY_WAIT).await;
        // The table may still be missing, and a user who may only read can look at locks.
        self.check_rights().await.or_else(|error| if error.is(Cause::IncompleteRights) { Err(error) } else { Ok(()) })
    }

    async fn disconnect(&self) {
        self.pool.close().await;
    }

    /// It looks first, so that a user without the right to create tables may call it.
    async fn migrate(&self) -> Reply<()> {
        if self.query(diagnose::ENGINE.to_owned()).await?.is_empty() {
            self.query(include_str!("table.sql").trim_end().trim_end_matches(';').to_owned()).await?;
        }
        self.ping().await
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.survey(Duration::ZERO, self.pool.address().target.connect_timeout / 2).await;
        diagnose::diagnose(&self.pool.servers, |sql| self.query(sql.to_owned())).await
    }

    fn locate(&self, _: &str) -> String {
        format!("the key's row of `distlock_records` in {self:?}")
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.pool.address().target, f)
    }
}

fn select(prefix: &str, names: &str, longest: impl fmt::Display) -> String {
    format!(
        "SELECT {NOW}, {IS_READ_ONLY}, name, stamp, LENGTH(record) > {longest}, IF(LENGTH(record) > {longest}, '', record) \
         FROM (SELECT 1) one LEFT JOIN distlock_records ON prefix = {prefix} AND name IN ({names})"
    )
}

/// Locks the rows that nobody else has locked, and notes their stamps.
fn claim(prefix: &str, names: &str) -> String {
    format!(
        "SELECT GROUP_CONCAT(stamp) INTO @stamps FROM distlock_records FORCE INDEX (PRIMARY) WHERE prefix = {prefix} AND name IN ({names}) \
         FOR UPDATE SKIP LOCKED;"
    )
}

/// It is one request, so a client that is paused or cut off holds no row. A lone statement commits by itself, which spares two answers.
fn transaction(claim: &str, statements: &str, count: usize) -> String {
    if count == 1 {
        format!("{claim} {statements}")
    } else {
        format!("START TRANSACTION; {claim} {statements}; COMMIT")
    }
}

fn read(prefix: &str, batch: &[Request], _: bool) -> String {
    select(prefix, &names(batch), SHORT)
}

/// An insert waits if another session has locked the row. That must not hold up other keys, so in a crowd, each name that has a row is left
/// out. The first look finds a row that is being deleted, and the second one a row that is being inserted.
fn insert(prefix: &str, batch: &[Request], is_crowded: bool) -> String {
    if !is_crowded {
        return statements(prefix, batch, false);
    }
    let rows = format!("INTO @taken FROM distlock_records WHERE prefix = {prefix} AND name IN ({});", names(batch));
    let looks = format!(
        "SELECT GROUP_CONCAT(CRC32(name)) {rows} SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; \
         SELECT CONCAT_WS(',', @taken, GROUP_CONCAT(CRC32(name))) {rows}"
    );
    let if_free = |Request { name, statement, .. }: &Request| {
        statement.replace("WHERE", &format!("WHERE NOT FIND_IN_SET(CRC32({name}), @taken) AND"))
    };
    looks + &transaction("", &batch.iter().map(if_free).collect::<Vec<_>>().join("; "), batch.len())
}

fn change(prefix: &str, batch: &[Request], _: bool) -> String {
    transaction(&claim(prefix, &names(batch)), &statements(prefix, batch, false), batch.len())
}

fn statements(_: &str, batch: &[Request], _: bool) -> String {
    batch.iter().map(|request| request.statement.as_str()).collect::<Vec<_>>().join("; ")
}

fn names(batch: &[Request]) -> String {
    batch.iter().map(|request| request.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn literal(text: impl AsRef<[u8]>) -> String {
    let mut literal = "x'".to_owned();
    text.as_ref().iter().for_each(|byte| _ = write!(literal, "{byte:02x}"));
    literal + "'"
}

fn parse<T: FromStr>(cell: &[u8]) -> Option<T> {
    str::from_utf8(cell).ok()?.parse().ok()
}
