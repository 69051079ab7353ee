//! The list of announcements. This module never reads the clock.
//!
//! Writers append entries to the list and remove old ones from the front. Each reader remembers the
//! last entry that it saw. If that entry is gone, the reader may have missed others, so the list
//! retains all recent entries plus the one before them.
//!
//! The list also has a random *epoch*. A change of epoch means that the store has lost the list,
//! and has probably lost the jobs' states too.

use std::time::Duration;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::jobs::time::Seconds;
use crate::jobs::value::{Format, number};

/// The number of entries that are retained regardless of age. Older versions of distlock retain
/// only this many.
const MIN_ENTRIES: usize = 32;

const MAX_ENTRIES: usize = 4_096;

/// An upper bound on the size of one entry as JSON, including its share of the record's overhead.
const ENTRY_BYTES: usize = 40;

/// How long an entry counts as recent.
const RECENT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct List {
    /// `None` if the store has no list.
    epoch: Option<u64>,
    entries: Vec<Announcement>,
}

/// An entry of the list. It tells the replicas of one job to read the job's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Announcement {
    /// The [`hash`] of the job's key.
    pub(super) job: u32,
    /// A random number that tells the entries of one job apart. A reader would skip the entries
    /// between two equal ones, so an announcement that is written twice gets two numbers.
    number: u64,
    /// When the entry was created. Older versions of distlock don't write this field.
    time: Option<Seconds>,
}

impl Announcement {
    fn new(job: u32, now: Seconds) -> Announcement {
        Announcement {
            job,
            number: fastrand::u32(..).into(),
            time: Some(now),
        }
    }

    fn parse(saved: &Value) -> Option<Announcement> {
        Some(Announcement {
            job: saved.get(0)?.as_u64()?.try_into().ok()?,
            number: saved.get(1)?.as_u64()?,
            time: saved.get(2).and_then(Value::as_u64).map(Seconds),
        })
    }
}

impl List {
    pub(super) fn exists(&self) -> bool {
        self.epoch.is_some()
    }

    /// Appends an entry for each [`hash`] in `jobs`. The record stays below `max_bytes`.
    pub(super) fn append(&mut self, jobs: &[u32], max_bytes: usize, now: Seconds) {
        self.tidy(now);
        let entries = jobs.iter().map(|&job| Announcement::new(job, now));
        self.entries.extend(entries);

        let max = (max_bytes / ENTRY_BYTES).clamp(MIN_ENTRIES, MAX_ENTRIES);
        self.entries.drain(..self.entries.len().saturating_sub(max));
    }

    pub(super) fn needs_tidying(&self, now: Seconds) -> bool {
        !self.exists() || self.expired(now) > 0
    }

    /// Creates a missing list, and drops the entries that are no longer needed.
    pub(super) fn tidy(&mut self, now: Seconds) {
        if !self.exists() {
            self.epoch = Some(fastrand::u32(..).into());
            // Add a placeholder entry, because a reader detects missed entries by looking for the
            // last entry that it saw. The placeholder uses the empty key, which no job can have.
            self.entries.insert(0, Announcement::new(hash(""), now));
        }

        self.entries.drain(..self.expired(now));
    }

    /// Returns how many entries at the front are no longer needed.
    fn expired(&self, now: Seconds) -> usize {
        let is_old = |entry: &&Announcement| entry.time.is_none_or(|time| time + RECENT < now);
        let old = self.entries.iter().take_while(is_old).count();
        let spare = self.entries.len().saturating_sub(MIN_ENTRIES);
        old.saturating_sub(1).min(spare)
    }

    /// Returns the entries that were added since `earlier`, and whether the reader may have missed
    /// any other entries.
    pub(super) fn since(&self, earlier: Option<&List>) -> (&[Announcement], bool) {
        // Each job reads its state when it starts, so the first poll has missed nothing.
        let Some(earlier) = earlier else {
            return (&self.entries, false);
        };

        let is_new_epoch = earlier.epoch != self.epoch;
        let Some(last) = earlier.entries.last() else {
            return (
                &self.entries,
                is_new_epoch || self.entries.len() >= MIN_ENTRIES,
            );
        };

        match self.entries.iter().rposition(|entry| entry == last) {
            Some(index) => (self.entries.split_at(index + 1).1, is_new_epoch),
            None => (&self.entries, true),
        }
    }
}

impl Format for List {
    fn parse(saved: Value) -> List {
        let entries = saved.get("entries").and_then(Value::as_array);
        List {
            epoch: number(&saved, "epoch"),
            entries: entries
                .into_iter()
                .flatten()
                .filter_map(Announcement::parse)
                .collect(),
        }
    }

    fn write(&self, json: &mut Vec<u8>) {
        // Don't add a time to entries that older versions wrote, because those versions compare
        // whole entries and would no longer recognize them.
        let entry = |entry: &Announcement| -> Value {
            let numbers = [entry.job.into(), entry.number].into_iter();
            numbers.chain(entry.time.map(|time| time.0)).collect()
        };
        let entries: Value = self.entries.iter().map(entry).collect();
        json!({ "epoch": self.epoch, "entries": entries }).write(json);
    }
}

/// Returns the first four bytes of the SHA-256 of a key.
pub(super) fn hash(job: &str) -> u32 {
    let digest = Sha256::digest(job);
    let prefix = digest.first_chunk::<4>().copied();
    debug_assert!(prefix.is_some(), "a SHA-256 has 32 bytes");
    u32::from_be_bytes(prefix.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_entries(mut list: List, count: usize, max_bytes: usize, now: u64) -> List {
        let jobs: Vec<_> = (0..count).map(|job| hash(&job.to_string())).collect();
        list.append(&jobs, max_bytes, Seconds(now));
        list
    }

    /// A slow writer repeats the announcements that the next writer has already sent for it.
    #[test]
    fn a_repeated_announcement_does_not_hide_the_entries_before_it() {
        let mut list = List::parse(Value::Null);
        list.append(&[1], usize::MAX, Seconds(0));
        let seen = list.clone();

        list.append(&[2], usize::MAX, Seconds(0));
        list.append(&[1], usize::MAX, Seconds(0));

        let (new, _) = list.since(Some(&seen));
        assert_eq!(new.iter().map(|it| it.job).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn a_burst_of_triggers_is_kept_in_full_and_trimmed_later() {
        let quiet = with_entries(List::parse(Value::Null), 100, usize::MAX, 0);
        let mut burst = with_entries(quiet.clone(), 1_000, usize::MAX, 1_000);
        burst.tidy(Seconds(1_060));
        let (new, has_gap) = burst.since(Some(&quiet));
        assert_eq!((new.len(), has_gap), (1_000, false));

        let seen = burst.clone();
        burst.tidy(Seconds(1_061));
        assert_eq!(burst.entries.len(), MIN_ENTRIES);
        assert_eq!(burst.since(Some(&seen)), (&[][..], false));
        assert!(
            burst.since(Some(&quiet)).1,
            "a slow reader has missed entries"
        );
    }

    #[test]
    fn the_list_fits_a_store_with_a_small_result_limit() {
        let list = with_entries(List::parse(Value::Null), 1_000, 8_192, 1_798_761_600);
        let mut json = Vec::new();
        list.write(&mut json);
        assert!(json.len() + 200 < 8_192, "{}", json.len());
        assert_eq!(List::parse(serde_json::from_slice(&json).unwrap()), list);
    }
}
