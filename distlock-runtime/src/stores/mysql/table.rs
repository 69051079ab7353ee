//! The table as a [`Backend`]. Each kind of request has a lane of its own.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use super::cache::Cache;
use super::diagnose;
use super::errors::read_only;
use super::lane::{Answer, Kind, Lane};
use super::pool::Pool;
use super::sql::{self, Compose, NOW, Request, SHORT, literal, select, verbatim};
use crate::store::{Cause, Finding, StoreError};
use crate::stores::Result;
use crate::stores::record::backend::{Backend, Change, Found, Page, Search, damaged};
use crate::sync::Mutex;

const PAGE: usize = 1_000;

/// Changes nothing, and needs all rights that a lock needs. `INSERT` comes first, since a user
/// without it can't acquire a lock.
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
            Lane::new(
                &pool,
                &prefix,
                Kind {
                    most_requests,
                    is_repeatable,
                    compose,
                },
            )
        };
        let (reads, inserts, changes) = (
            lane(256, true, sql::read),
            lane(32, false, sql::insert),
            lane(32, false, sql::change),
        );
        let (long, other) = (lane(1, false, verbatim), lane(1, true, verbatim));
        Table {
            pool,
            cache: Mutex::default(),
            has_rights: false.into(),
            prefix,
            reads,
            inserts,
            changes,
            long,
            other,
        }
    }

    /// Returns the rows of the first statement. It also reads the clock.
    async fn query(&self, sql: String) -> Result<Vec<Vec<Vec<u8>>>> {
        let Answer { outcomes, sent } = self
            .other
            .ask(whole(format!("SELECT {NOW}; {sql}")))
            .await?;
        let now = outcomes
            .first()
            .and_then(|clock| parse(clock.rows.first()?.first()?));
        self.cache.lock().set_clock(now, sent);
        Ok(outcomes
            .get(1)
            .map(|first| first.rows.clone())
            .unwrap_or_default())
    }

    /// No lock is acquired that our user couldn't renew or release.
    async fn check_rights(&self) -> Result<()> {
        if !self.has_rights.load(Ordering::Relaxed) {
            self.query(RIGHTS.to_owned())
                .await
                .map_err(StoreError::nothing_done)?;
            self.has_rights.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Surveys the other hosts in the background, and waits at most `time` for that.
    async fn survey(&self, period: Duration, time: Duration) {
        let pool = self.pool.clone();
        let _ = timeout(
            time,
            tokio::spawn(async move { pool.servers.survey(period).await }),
        )
        .await;
    }

    /// Reads the answer to [`select`]. Returns `None` if the record is too long for it.
    fn found(&self, key: &str, Answer { outcomes, sent }: &Answer) -> Result<Option<Found<u64>>> {
        let unreadable = || damaged(&self.locate(key));
        let rows = outcomes.first().map_or(&[][..], |first| &first.rows);
        let Some([now, is_read_only, ..]) = rows.first().map(Vec::as_slice) else {
            return Err(unreadable());
        };
        if is_read_only != b"0" {
            self.pool.clear();
            return Err(read_only(&self.pool.address().target.to_string()));
        }
        let is_ours = |row: &&[Vec<u8>]| row.first().is_some_and(|name| name == key.as_bytes());
        let record = match rows.iter().filter_map(|row| row.get(2..)).find(is_ours) {
            None => None,
            Some([_, _, is_long, _]) if is_long == b"1" => return Ok(None),
            Some([_, stamp, _, record]) => {
                Some(parse(record).zip(parse(stamp)).ok_or_else(unreadable)?)
            }
            Some(_) => return Err(unreadable()),
        };
        let now = parse(now).ok_or_else(unreadable)?;
        let mut cache = self.cache.lock();
        cache.set_clock(Some(now), *sent);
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

    async fn get(&self, key: &str) -> Result<Found<u64>> {
        if let Some(found) = self.found(
            key,
            &self
                .reads
                .ask(Request {
                    name: literal(key),
                    ..Request::default()
                })
                .await?,
        )? {
            return Ok(found);
        }
        let answer = self
            .long
            .ask(whole(select(&self.prefix, &literal(key), u32::MAX)))
            .await;
        self.found(key, &answer.map_err(StoreError::nothing_done)?)?
            .ok_or_else(|| damaged(&self.locate(key)))
    }

    async fn put_if(&self, key: &str, old: Option<u64>, change: Change) -> Result<bool> {
        self.check_rights().await?;
        let Change {
            record,
            held_until,
            expires,
            guessed_now,
            ..
        } = change;
        // The seed of `fastrand` may be the same in two processes.
        let (high, low) = crate::task::uuid().as_u64_pair();
        let new = (high ^ low).max(1);
        let sql = match (old, record.as_ref().map(literal)) {
            (None, None) => return Ok(true),
            (None, Some(record)) => format!("{new} s, {held_until} h, {expires} e, {record} r"),
            (Some(_), Some(record)) => {
                format!(
                    "stamp = {new}, held_until = {held_until}, expires = {expires}, record = {record}"
                )
            }
            (Some(_), None) => String::new(),
        };
        let stamp = old.unwrap_or(new);
        let request = Request {
            name: literal(key),
            sql,
            stamp,
            guessed_now,
        };
        let (lane, compose): (_, Compose) = if old.is_some() {
            (&self.changes, sql::change)
        } else {
            (&self.inserts, sql::insert)
        };
        let answer = if record.as_ref().is_some_and(|record| record.len() > SHORT) {
            self.long
                .ask(whole(compose(&self.prefix, &[&request], false)))
                .await
        } else {
            lane.ask(request).await
        };
        let outcomes = match answer {
            Err(error) if error.is(Cause::LockTimeout) => return Ok(false),
            answer => answer?.outcomes,
        };
        let is_written = match outcomes
            .iter()
            .find_map(|outcome| outcome.rows.first()?.first())
        {
            Some(stamps) => stamps
                .split(|byte| *byte == b',')
                .any(|found| parse(found) == Some(stamp)),
            None => outcomes
                .last()
                .is_some_and(|own| own.affected == 1 && !own.has_insert_id),
        };
        if is_written {
            self.cache
                .lock()
                .note(key, record.map(|record| (record, new)).as_ref());
        }
        Ok(is_written)
    }

    /// It goes by the primary key. An index on the times would deadlock with the writers.
    async fn keys(&self, search: Search, from: Option<String>) -> Result<Page<String>> {
        if search == Search::Expired {
            self.survey(SURVEY_PERIOD, Duration::ZERO).await;
        }
        let test = if search == Search::Held {
            "held_until >"
        } else {
            "expires <="
        };
        let (prefix, from) = (&self.prefix, from.unwrap_or_else(|| literal("")));
        let sql = format!(
            "SELECT name, {test} {NOW} FROM distlock_records WHERE prefix = {prefix} AND name > {from} ORDER BY name LIMIT {PAGE}"
        );
        let rows = self.query(sql).await?;
        let found = rows
            .iter()
            .filter(|row| row.last().is_some_and(|is_found| is_found == b"1"));
        let next = rows
            .get(PAGE - 1)
            .and_then(|last| last.first())
            .map(literal);
        Ok((found.filter_map(|row| parse(row.first()?)).collect(), next))
    }

    async fn connect(&self) -> Result<()> {
        self.query("DO 0".to_owned())
            .await
            .map_err(StoreError::nothing_done)?;
        self.survey(SURVEY_PERIOD, SURVEY_WAIT).await;
        // The table may still be missing, and a user who may only read can look at locks.
        self.check_rights().await.or_else(|error| {
            if error.is(Cause::IncompleteRights) {
                Err(error)
            } else {
                Ok(())
            }
        })
    }

    async fn disconnect(&self) {
        self.pool.close().await;
    }

    /// It looks first, so that a user without the right to create tables may call it.
    async fn migrate(&self) -> Result<()> {
        if self.query(diagnose::ENGINE.to_owned()).await?.is_empty() {
            self.query(
                include_str!("table.sql")
                    .trim_end()
                    .trim_end_matches(';')
                    .to_owned(),
            )
            .await?;
        }
        self.ping().await
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.survey(
            Duration::ZERO,
            self.pool.address().target.connect_timeout / 2,
        )
        .await;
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

fn whole(sql: String) -> Request {
    Request {
        sql,
        ..Request::default()
    }
}

fn parse<T: FromStr>(cell: &[u8]) -> Option<T> {
    str::from_utf8(cell).ok()?.parse().ok()
}
