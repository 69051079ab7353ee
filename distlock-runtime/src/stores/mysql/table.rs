//! The statements. Keys and records are hexadecimal literals, so no character set and no `sql_mode` can change them.

use std::fmt::{self, Write};
use std::str::FromStr;
use std::sync::Arc;

use super::diagnose;
use super::errors::read_only;
use super::lane::{Answer, Kind, Lane, Request};
use super::pool::{IS_READ_ONLY, Pool};
use crate::store::{Cause, Finding, StoreError};
use crate::stores::record::backend::{Backend, Change, Found, Page, Reply, Search, damaged};

const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/// Longer records travel alone, so that they delay no renewal.
const SHORT: usize = 16 << 10;

const PAGE: usize = 1_000;

pub(super) struct Table {
    pool: Arc<Pool>,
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
        Table { pool, prefix, reads, inserts, changes, long, other }
    }

    /// Returns the rows of the first statement.
    async fn query(&self, sql: String) -> Reply<Vec<Vec<Vec<u8>>>> {
        let Answer { outcomes, .. } = self.other.ask(String::new(), sql).await?;
        Ok(outcomes.first().map(|first| first.rows.clone()).unwrap_or_default())
    }

    /// Reads the answer to [`select`]. Returns `None` if the record is too long for it.
    fn found(&self, key: &str, Answer { outcomes, .. }: &Answer) -> Reply<Option<Found<u64>>> {
        let unreadable = || damaged(&self.locate(key));
        let rows = outcomes.first().map_or(&[][..], |first| &first.rows);
        let Some([now, is_read_only, ..]) = rows.first().map(Vec::as_slice) else { return Err(unreadable()) };
        if is_read_only != b"0" {
            self.pool.clear();
            return Err(read_only(&self.pool.address.target.to_string()));
        }
        let is_ours = |row: &&[Vec<u8>]| row.first().is_some_and(|name| name == key.as_bytes());
        let record = match rows.iter().filter_map(|row| row.get(2..)).find(is_ours) {
            None => None,
            Some([_, _, is_long, _]) if is_long == b"1" => return Ok(None),
            Some([_, stamp, _, record]) => Some(parse(record).zip(parse(stamp)).ok_or_else(unreadable)?),
            Some(_) => return Err(unreadable()),
        };
        Ok(Some(Found { record, now: parse(now).ok_or_else(unreadable)? }))
    }
}

impl Backend for Table {
    /// A random number that each write replaces.
    type Version = u64;
    /// The last name of a page, as a literal.
    type Cursor = String;

    async fn get(&self, key: &str) -> Reply<Found<u64>> {
        if let Some(found) = self.found(key, &self.reads.ask(literal(key), String::new()).await?)? {
            return Ok(found);
        }
        let whole = self.long.ask(String::new(), select(&self.prefix, &literal(key), u32::MAX)).await;
        self.found(key, &whole.map_err(StoreError::nothing_done)?)?.ok_or_else(|| damaged(&self.locate(key)))
    }

    async fn put_if(&self, key: &str, old: Option<u64>, change: Change) -> Reply<bool> {
        let (prefix, name, held_until, expires) = (&self.prefix, literal(key), change.held_until, change.expires);
        let is_long = change.record.as_ref().is_some_and(|record| record.len() > SHORT);
        // The seed of `fastrand` may be the same in two processes.
        let (high, low) = crate::task::uuid().as_u64_pair();
        let columns = change.record.map(|record| {
            format!(
                "stamp = {}, held_until = {held_until}, expires = {expires}, record = {}",
                high ^ low,
                literal(&record)
            )
        });
        // With a stamp that `claim` has not found, the name is NULL, so no row is waited for.
        let row = |old| {
            format!("prefix = {prefix} AND name = IF(FIND_IN_SET('{old}', @stamps), {name}, NULL) AND stamp = {old}")
        };
        let statement = match (old, columns) {
            (None, None) => return Ok(true),
            // A plain duplicate would take a shared lock, and two of those deadlock.
            (None, Some(columns)) => format!(
                "INSERT INTO distlock_records SET prefix = {prefix}, name = {name}, {columns} ON DUPLICATE KEY UPDATE stamp = stamp"
            ),
            (Some(old), Some(columns)) => format!("UPDATE distlock_records SET {columns} WHERE {}", row(old)),
            (Some(old), None) => format!("DELETE FROM distlock_records WHERE {}", row(old)),
        };
        let answer = match old {
            _ if is_long => self.long.ask(String::new(), claim(prefix, &name) + &statement).await,
            None => self.inserts.ask(name, statement).await,
            Some(_) => self.changes.ask(name, statement).await,
        };
        match answer {
            // After several statements comes the commit.
            Ok(Answer { outcomes, before_last, is_alone }) => {
                match outcomes.iter().rev().nth(before_last + usize::from(!is_alone)) {
                    Some(own) => Ok(own.affected == 1),
                    None => Err(StoreError::unanswered(format!("{self:?} has answered only a part of a batch"))),
                }
            }
            Err(error) if error.is(Cause::LockTimeout) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// It goes by the primary key. An index on the times would deadlock with the writers.
    async fn keys(&self, search: Search, from: Option<String>) -> Reply<Page<String>> {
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
        self.query("DO 0".to_owned()).await.map(drop).map_err(StoreError::nothing_done)
    }

    /// It looks first, so that a user without the right to create tables may call it.
    async fn migrate(&self) -> Reply<()> {
        if self.query(diagnose::ENGINE.to_owned()).await?.is_empty() {
            self.query(include_str!("table.sql").trim_end().trim_end_matches(';').to_owned()).await?;
        }
        self.ping().await
    }

    async fn diagnose(&self) -> Vec<Finding> {
        diagnose::diagnose(&self.pool.address, |sql| self.query(sql.to_owned())).await
    }

    fn locate(&self, _: &str) -> String {
        format!("the key's row of `distlock_records` in {self:?}")
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.pool.address.target, f)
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
fn transaction(claim: &str, batch: &[Request]) -> String {
    let statements = statements("", batch);
    if batch.len() == 1 {
        format!("{claim} {statements}")
    } else {
        format!("START TRANSACTION; {claim} {statements}; COMMIT")
    }
}

fn read(prefix: &str, batch: &[Request]) -> String {
    select(prefix, &names(batch), SHORT)
}

fn insert(_: &str, batch: &[Request]) -> String {
    transaction("", batch)
}

fn change(prefix: &str, batch: &[Request]) -> String {
    transaction(&claim(prefix, &names(batch)), batch)
}

fn statements(_: &str, batch: &[Request]) -> String {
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
