//! Caches the server's clock and recently used rows, so that a write doesn't need a read first.
//!
//! The cache holds each row as this process last read or wrote it. Stale entries are harmless,
//! because the server checks both the row's stamp and our estimate of its clock as part of the
//! write. If that check fails, the record store reads the row and tries again.

use std::collections::HashMap;

use super::sql::MAX_GUESS_LAG_MICROS;
use crate::base::clock::Time;
use crate::builtin::record::backend::Found;

/// The number of rows at which the cache is emptied.
const MAX_ROWS: usize = 4_096;

/// The size above which a record isn't cached.
const MAX_RECORD_BYTES: usize = 1_024;

/// A margin that we subtract from our estimate of the server's clock, so that jitter rarely puts
/// the estimate ahead of that clock. The margin is safe because it fits within a lease's allowance
/// for clock drift.
const JITTER_MICROS: u64 = 1_000;

/// How long a reading of the server's clock can be used to estimate the server's time. Our estimate
/// runs slightly fast, so after this long it has drifted by more than [`JITTER_MICROS`].
const MAX_READING_AGE_MICROS: u64 = 2_100_000;

#[derive(Default)]
pub(super) struct Cache {
    /// A reading of the server's clock in microseconds, and the time at which its request was sent.
    clock: Option<(u64, Time)>,
    /// Each record with its stamp, or `None` if the record is too long. A key without an entry is
    /// assumed to have no row.
    rows: HashMap<String, Option<(String, u64)>>,
}

impl Cache {
    /// Predicts what a read of `key` would return. Returns `None` if there is no recent clock
    /// reading, or if the record is too large to cache.
    ///
    /// We prefer to overestimate the server's time, so that no lease expires early. To do this, we
    /// measure the elapsed time from when the clock reading was requested, and add 0.05%.
    pub(super) fn guess(&self, key: &str) -> Option<Found<u64>> {
        let (reading, sent) = self.clock?;
        let elapsed = u64::try_from(sent.age().as_micros()).ok()?;
        if elapsed > MAX_READING_AGE_MICROS {
            return None;
        }

        let record = match self.rows.get(key) {
            Some(row) => Some(row.clone()?),
            None => None,
        };

        Some(Found {
            record,
            now: reading
                .saturating_add(elapsed + elapsed / 2_000)
                .saturating_sub(JITTER_MICROS),
        })
    }

    /// Saves a reading of the server's clock.
    ///
    /// If the reading took too long to arrive, discards it, so that `guess` returns `None`. An
    /// estimate based on that reading would be so imprecise that the server would often reject our
    /// writes, and each such write would take three round trips in total.
    pub(super) fn set_clock(&mut self, reading: Option<u64>, sent: Time) {
        self.clock = if let Some(reading) = reading
            && sent.age().as_micros() < MAX_GUESS_LAG_MICROS.into()
        {
            Some((reading, sent))
        } else {
            None
        };
    }

    /// Caches a key's record and stamp. `None` means that the key has no row.
    pub(super) fn set_row(&mut self, key: &str, row: Option<&(String, u64)>) {
        if self.rows.len() == MAX_ROWS {
            self.rows.clear();
        }

        match row {
            Some(row) => self.rows.insert(
                key.to_owned(),
                (row.0.len() <= MAX_RECORD_BYTES).then(|| row.clone()),
            ),
            None => self.rows.remove(key),
        };
    }
}
