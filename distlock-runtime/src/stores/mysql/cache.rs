//! What this process has last seen of the server's clock and of each row. A write that rests on it
//! needs no read before.

use std::collections::HashMap;

use super::sql::MAX_GUESS_LAG_MICROS;
use crate::clock::Time;
use crate::stores::record::backend::Found;

const MAX_ROWS: usize = 4_096;

const MAX_RECORD_BYTES: usize = 1_024;

/// A guess is this much earlier than the estimate, so that jitter rarely puts it after the server's
/// clock. The drift of a lease covers it.
const JITTER_MICROS: u64 = 1_000;

#[derive(Default)]
pub(super) struct Cache {
    /// A reading of the server's clock, and when its request was sent.
    clock: Option<(u64, Time)>,
    /// Each record with its stamp, or `None` if it is too long. A key that isn't here is taken to
    /// have no row.
    rows: HashMap<String, Option<(String, u64)>>,
}

impl Cache {
    /// The estimate of the clock errs on the late side, so that no lease ends early: it counts from
    /// before the reading, and runs 0.05 % fast.
    pub(super) fn guess(&self, key: &str) -> Option<Found<u64>> {
        let (reading, sent) = self.clock?;
        let elapsed = u64::try_from(sent.age().as_micros()).ok()?;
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

    /// Saves a reading of the server's clock. On a slow link, it turns guessing off: a write waits
    /// so long for its batch that the guess would be stale, and would cost a third round trip.
    pub(super) fn set_clock(&mut self, reading: Option<u64>, sent: Time) {
        self.clock = reading
            .zip(Some(sent))
            .filter(|_| sent.age().as_micros() < MAX_GUESS_LAG_MICROS.into());
    }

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
