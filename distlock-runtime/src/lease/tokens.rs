//! A lock manager's table of tokens. The watchdog finds its work here by time, and calls find what
//! their predecessors have left behind by key.
//!
//! Every change to a record happens under the table's mutex, and then the record's own. The record's
//! place in the table is derived from its state after each change, so the two can't disagree.

use std::collections::BTreeMap;
use std::mem::{self, DropGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

use super::Lease;
use super::record::{Entry, Place, TokenRecord, Work, hash};
use super::retry::Tick;
use super::state::{Action, Event, Stage};
use crate::admission::Admission;
use crate::base::clock::Time;
use crate::base::sync::{Mutex, MutexGuard, when};
use crate::events;
use crate::request::Acquisition;
use crate::store::Store;
use crate::types::key::Key;

/// The maximum number of releases in the schedule. This is only reached in a long outage during which
/// calls keep failing.
const MAX_QUEUED: usize = 65_536;

/// Renewals that are almost due are sent early, up to this total. That saves wake-ups, each of which
/// starts with cold CPU caches. Twice as many bring no further gain.
const MAX_EARLY_RENEWALS: usize = 1_024;

/// The tokens that a lock manager holds, is asking for or has to release.
pub(crate) struct Tokens {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) admission: Arc<Admission>,
    table: Mutex<Table>,
    /// While no record is listed by key, calls don't need to lock the table to search it.
    pub(super) has_keys: AtomicBool,
    pub(super) is_shutting_down: AtomicBool,
    clock: AtomicU64,
    /// Wakes the watchdog's thread before its timer does.
    pub(super) wake: Notify,
    /// Notified whenever a record changes that a call or a shutdown may be waiting for.
    pub(super) changed: Notify,
}

#[derive(Default)]
struct Table {
    by_time: BTreeMap<(Time, Tick), Arc<TokenRecord>>,
    by_key: BTreeMap<(u64, Tick), Arc<TokenRecord>>,
    /// How many releases are in `by_time`.
    queued: usize,
    /// How many records and other pieces of work a shutdown has to wait for.
    unfinished: usize,
    /// The time at which the thread's timer will fire.
    wakes_at: Time,
    /// Whether the lock manager has been dropped, which tells the thread to exit.
    is_closed: bool,
}

/// A record, together with its table. Unlike a `TokenGuard`, it doesn't own the token.
#[derive(Clone)]
pub(crate) struct TokenRef {
    pub(super) tokens: Arc<Tokens>,
    pub(super) record: Arc<TokenRecord>,
}

impl TokenRef {
    pub(super) fn locks(&self) -> Acquisition {
        self.record.entry.lock().locks.clone()
    }

    pub(super) fn step(&self, event: Event) -> Action {
        let now = Time::now();
        self.update(|entry| entry.state.step(event, now))
    }

    /// See `Watchdog::begin_closing`.
    pub(super) fn begin_closing(self) -> impl Send {
        self.step(Event::ClosingBegan);
        DropGuard::new(self, |token| {
            token.step(Event::ClosingEnded);
        })
    }

    /// Changes the record. `change` must not run the application's code, so it has to return any
    /// lease, request or result that it removes, rather than drop it.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Entry) -> T) -> T {
        let table = self.tokens.table.lock();
        let mut entry = self.record.entry.lock();
        let output = change(&mut entry);

        let place = entry.next_place();
        if place != entry.place || place.is_listed {
            self.publish(table, entry, place);
        }
        output
    }

    /// Moves a changed record to its new place, and wakes whoever has to know.
    fn publish(
        &self,
        mut table: MutexGuard<'_, Table>,
        mut entry: MutexGuard<'_, Entry>,
        mut place: Place,
    ) {
        let tokens = &self.tokens;
        let overflows = place.is_queued && !entry.place.is_queued && table.queued >= MAX_QUEUED;
        if overflows {
            entry.state.step(Event::Overflow, Time::now());
            place = entry.next_place();
        }

        let was_awaited = entry.place.delays_shutdown || entry.place.is_listed;
        tokens.move_record(&mut table, &self.record, &mut entry, place);

        let must_wake = place.due < table.wakes_at || table.is_closed;
        table.wakes_at = table.wakes_at.min(place.due);
        drop((entry, table));

        if must_wake {
            tokens.wake.notify_one();
        }

        // The application's wakers and logger may panic, but the caller has to finish its step.
        if was_awaited {
            let _ = events::contained(|| tokens.changed.notify_waiters());
        }
        if overflows {
            let why = "too many locks are waiting to be released";
            let _ = events::contained(|| self.locks().reporter().left_to_expire(why));
        }
    }
}

impl Tokens {
    pub(super) fn new(store: Arc<dyn Store>, admission: Arc<Admission>) -> Tokens {
        Tokens {
            store,
            admission,
            table: Mutex::default(),
            has_keys: AtomicBool::new(false),
            is_shutting_down: AtomicBool::new(false),
            clock: AtomicU64::new(0),
            wake: Notify::new(),
            changed: Notify::new(),
        }
    }

    /// Returns a tick that is after all earlier ones.
    pub(super) fn tick(&self) -> Tick {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a record. The table doesn't list it until its first change.
    pub(super) fn create(
        self: &Arc<Self>,
        stage: Stage,
        locks: Acquisition,
        since: Option<Tick>,
    ) -> TokenRef {
        let number = self.tick();
        self.refer_to(Arc::new(TokenRecord {
            number,
            since: since.unwrap_or(number),
            entry: Mutex::new(Entry::new(stage, locks)),
        }))
    }

    fn refer_to(self: &Arc<Self>, record: Arc<TokenRecord>) -> TokenRef {
        let tokens = self.clone();
        TokenRef { tokens, record }
    }

    /// Returns the record of a lease's token. Work can outlive that record, and then gets a new one
    /// that has nothing to release.
    pub(super) fn of(self: &Arc<Self>, lease: &Lease) -> TokenRef {
        match lease.0.record.upgrade() {
            Some(record) => self.refer_to(record),
            None => self.create(Stage::Done, lease.acquisition().clone(), None),
        }
    }

    /// Returns the records that have a renewal or a deadline, and pass `test`.
    pub(super) fn scheduled(self: &Arc<Self>, test: &dyn Fn(&Entry) -> bool) -> Vec<TokenRef> {
        let table = self.table.lock();
        let found = table.by_time.values().filter(|it| test(&it.entry.lock()));
        found.map(|it| self.refer_to(it.clone())).collect()
    }

    /// Returns the records that are listed under any of `keys` and pass `test`, oldest first.
    pub(super) fn listed<'a>(
        self: &Arc<Self>,
        keys: impl IntoIterator<Item = &'a Key>,
        test: &dyn Fn(&Entry) -> bool,
    ) -> Vec<TokenRef> {
        if !self.has_keys.load(Ordering::Relaxed) {
            return Vec::new();
        }

        let table = self.table.lock();
        let of_key = |hash| table.by_key.range((hash, 0)..=(hash, Tick::MAX));
        let records = keys.into_iter().map(hash).flat_map(of_key);
        let found = records.filter(|(_, it)| test(&it.entry.lock()));
        found.map(|(_, it)| self.refer_to(it.clone())).collect()
    }

    /// Returns the locks with each result that the store doesn't have yet, and forgets the results.
    pub(super) fn take_unsaved(&self) -> Vec<Acquisition> {
        let table = self.table.lock();
        let take = |record: &Arc<TokenRecord>| mem::take(&mut record.entry.lock().saving);
        table.by_key.values().flat_map(take).collect()
    }

    fn move_record(
        &self,
        table: &mut Table,
        record: &Arc<TokenRecord>,
        entry: &mut Entry,
        new: Place,
    ) {
        let (old, number) = (mem::replace(&mut entry.place, new), record.number);

        if old.due != new.due && old.due != Time::FAR_FUTURE {
            table.by_time.remove(&(old.due, number));
        }
        if old.due != new.due && new.due != Time::FAR_FUTURE {
            table.by_time.insert((new.due, number), record.clone());
        }

        if old.is_listed || new.is_listed {
            let keys = if new.is_listed {
                entry.keys_to_list()
            } else {
                Vec::new()
            };
            for hash in mem::replace(&mut entry.listed_keys, keys) {
                table.by_key.remove(&(hash, number));
            }
            for hash in &entry.listed_keys {
                table.by_key.insert((*hash, number), record.clone());
            }
            self.has_keys
                .store(!table.by_key.is_empty(), Ordering::Relaxed);
        }

        table.queued += usize::from(new.is_queued);
        table.queued -= usize::from(old.is_queued);
        table.unfinished += usize::from(new.delays_shutdown);
        table.unfinished -= usize::from(old.delays_shutdown);
    }

    /// Returns the work that is due at `now`, and the time of the next wake-up. Returns `None` once the
    /// lock manager has been dropped and no work is left.
    pub(super) fn take_due(self: &Arc<Self>, now: Time) -> Option<(Vec<(TokenRef, Work)>, Time)> {
        let mut table = self.table.lock();
        if table.is_closed && table.unfinished == 0 && table.by_time.is_empty() {
            return None;
        }

        let mut all = Vec::new();
        while let Some((&(due, _), record)) = table.by_time.first_key_value()
            && (due <= now || all.len() < MAX_EARLY_RENEWALS)
        {
            let token = self.refer_to(record.clone());
            let mut entry = token.record.entry.lock();
            let Some(work) = entry.take_due(now) else {
                break;
            };

            let place = entry.next_place();
            self.move_record(&mut table, &token.record, &mut entry, place);
            drop(entry);
            all.push((token, work));
        }

        // Never postpone a planned wake-up, even if the lock that needed it has been released, as
        // short-lived locks often are. Otherwise, the next acquisition would have to wake the
        // thread immediately just to set an earlier timer.
        let planned = Some(table.wakes_at).filter(|planned| *planned > now);
        let next = table.by_time.keys().next().map(|(due, _)| *due);
        table.wakes_at = next
            .into_iter()
            .chain(planned)
            .min()
            .unwrap_or(Time::FAR_FUTURE);
        Some((all, table.wakes_at))
    }

    /// Makes a shutdown wait for work that needs no lock, until the returned value is dropped.
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    pub(crate) fn expect_work(self: &Arc<Self>) -> impl Send + use<> {
        self.table.lock().unfinished += 1;
        DropGuard::new(self.clone(), |tokens| {
            tokens.table.lock().unfinished -= 1;
            tokens.wake.notify_one();
            tokens.changed.notify_waiters();
        })
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.table.lock().unfinished > MAX_QUEUED
    }

    /// Waits until nothing [delays a shutdown](super::state::State::delays_shutdown).
    pub(crate) async fn idle(&self) {
        let is_idle = || (self.table.lock().unfinished == 0).then_some(());
        when(&self.changed, is_idle).await;
    }

    /// Lets the watchdog's thread exit once it has no work left.
    pub(super) fn close(&self) {
        self.table.lock().is_closed = true;
        self.wake.notify_one();
    }
}
