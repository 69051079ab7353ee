//! Checks that nothing is left behind in the store: each entry expires, and a lock is released soon
//! after its call, however that call ends.
//!
//! Reads the `call`, `done`, `suspended`, `looked`, `listed`, `stands`, `endless`, `slow`, `lost`,
//! `broken` and `stall` lines. Any line of a client also shows that the client is running.
//!
//! # Rules
//!
//! 1. No `endless` line exists.
//! 2. Each lock that the watcher sees belongs to a client of this run.
//! 3. That client has a call that may need the key, and that is in progress or ended at most
//!    [`RELEASE_GRACE`] before the watcher's request. The lock of a mark may also stay for
//!    `RELEASE_GRACE` after the watcher first saw it. A suspended lock may stay that long after
//!    its duration, but only if its ticket was returned. The time in which the machine has stalled
//!    doesn't count.
//!
//! # Excuses
//!
//! Only rule 3 has excuses.
//!
//! - **A fault** may have blocked the release, or a loss may have undone it. It must overlap the
//!   time since the lock first appeared, or the last `RELEASE_GRACE` if that is longer. If the lock
//!   has more than a ttl left, the last [`CLOCK_STEP_LOOKBACK`] counts. Nothing limits how long the
//!   lock then stays.
//! - **The client is silent**: it has written no line for [`MAX_SILENCE`], so it may not be getting
//!   a processor. This lasts as long as the silence.
//! - **The release was slow, and so was the watcher**, both within the last `RELEASE_GRACE`. The
//!   report allows this for 1 lock in 100.
//!
//! # Blind spots
//!
//! The check matches locks to calls by client and key, and not by token. So a client's next call
//! for the key hides a leftover lock. The job's locks always count as needed. Only snapshots yield
//! `endless` lines, so rule 1 covers only a single Redis server and PostgreSQL.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use super::{Excuses, Promise, Violation};
use crate::client::calls::{
    CHARGING, Call, EXCLUSIVE, PAYING, PERMITTED, POSTING, READERS_AND_WRITERS, TICKETED,
};
use crate::client::posting::lock_key;
use crate::client::{MARK, owner, ttl};
use crate::history::{Event, What};
use crate::loss::Failed;
use crate::scale::scaled;
use crate::timestamp::Timestamp;
use crate::watch::{LIST_PAUSE, PAUSE};

/// How long a lock may outlast its call on a busy machine. A dropped call doesn't wait for its
/// release.
const RELEASE_GRACE: Duration = Duration::from_millis(350);
/// A client that has written no line for this long counts as stalled.
const MAX_SILENCE: Duration = Duration::from_millis(250);
/// A gap between two of the watcher's replies shows an overloaded machine if it is longer than this
/// many of the watcher's pauses.
const OVERLOAD_FACTOR: u32 = 3;
/// How far back a fault counts for a lock with more than a ttl left. Such a lock was set before the
/// server's clock went back, by up to 10 s, and stays that much longer.
const CLOCK_STEP_LOOKBACK: Duration = Duration::from_secs(12);

/// The excuse for a slow release. The report limits its count.
const SLOW_RELEASE: &str = "leftover locks with a slow release";

/// The findings of the check.
pub(super) struct Left {
    pub(super) violations: Vec<Violation>,
    /// How many locks the watcher saw.
    pub(super) seen: usize,
    /// How many of these stayed too long, and were excused by a slow release.
    pub(super) slow: usize,
}

/// The calls of one client.
#[derive(Default)]
struct Calls<'a> {
    /// The call in progress of each worker, as `<function> <number>`.
    open: BTreeMap<&'a str, &'a str>,
    /// The calls that have ended, with the stamps of their ends, in that order.
    done: Vec<(Timestamp, &'a str)>,
    /// The stamp of the client's latest line.
    last_activity: Timestamp,
}

impl Calls<'_> {
    /// Returns whether a call that is in progress, or ended at `since` or later, may need `key`.
    fn needs(&self, key: &str, since: Timestamp) -> bool {
        let done = self
            .done
            .iter()
            .rev()
            .take_while(|(at, _)| *at >= since)
            .map(|(_, call)| call);
        self.open
            .values()
            .chain(done)
            .any(|call| may_need(call, key))
    }
}

/// Checks each entry that the watcher has seen. Reports each token, and each `endless` text, at
/// most once.
pub(super) fn check(events: &[Event], failed: &Failed, excuses: &mut Excuses) -> Left {
    let mut check = Check::default();
    for event in events {
        check.follow(event);
        if let Some(lock) = check.leftover(event, failed) {
            check.judge(&lock, events, failed);
        }
    }
    for (excuse, locks) in &check.by_excuse {
        excuses.add(excuse, locks.len());
    }
    Left {
        slow: check.by_excuse.get(SLOW_RELEASE).map_or(0, BTreeSet::len),
        seen: check.first.len(),
        violations: check.violations.into_values().collect(),
    }
}

/// The state of the check for leftover locks, while it reads the events in their order.
#[derive(Default)]
struct Check<'a> {
    clients: BTreeMap<String, Calls<'a>>,
    /// The violations, by token or by the name of an endless entry.
    violations: BTreeMap<&'a str, Violation>,
    /// The keys and tokens that each excuse has covered.
    by_excuse: BTreeMap<&'static str, BTreeSet<(&'a str, &'a str)>>,
    /// For each key and token: the lock's `Leftover::first`, and the stamp of its first sighting.
    first: BTreeMap<(&'a str, &'a str), (Timestamp, Timestamp)>,
    /// The latest expiry of each suspended lock, by its token.
    suspended: BTreeMap<&'a str, Timestamp>,
    /// When the watcher sent its latest request.
    requested: Timestamp,
    /// The `Leftover::first` of each lock that first appears in the reply to that request.
    new_since: Timestamp,
}

impl<'a> Check<'a> {
    /// Keeps track of the clients' calls and of the watcher's requests.
    fn follow(&mut self, event: &'a Event) {
        if event.who != "-" {
            self.calls_of(event).last_activity = event.at;
        }
        match &event.what {
            What::Call(what) => _ = self.calls_of(event).open.insert(&event.who, what),
            What::Done(_) => {
                let calls = self.calls_of(event);
                let ended = calls.open.remove(&*event.who);
                calls.done.extend(ended.map(|what| (event.at, what)));
            }
            What::Suspended { token, .. } => _ = self.suspended.insert(token, event.at + ttl()),
            What::Snapshot(sent) => (self.new_since, self.requested) = (*sent, *sent),
            // Lists may fail for some time after a fault, so a lock that the fault left behind is
            // first seen much later. So a new lock counts from the previous list.
            What::Listed(sent) => (self.new_since, self.requested) = (self.requested, *sent),
            What::Endless(name) => {
                let what = format!("on the server stands {name}, which expires too late or never");
                self.report(name, key_of(name), event.at, what);
            }
            _ => {}
        }
    }

    fn calls_of(&mut self, event: &Event) -> &mut Calls<'a> {
        self.clients.entry(owner_of(&event.who)).or_default()
    }

    /// Returns the lock that `event` shows, unless a recent call of its client needs it.
    fn leftover(&mut self, event: &'a Event, failed: &Failed) -> Option<Leftover<'a>> {
        let What::StoredLock {
            key,
            token,
            owner,
            until,
        } = &event.what
        else {
            return None;
        };
        let sighting = self.first.entry((key, token));
        let (first, seen) = *sighting.or_insert((self.new_since, event.at));
        let recently = failed.before(self.requested, scaled(RELEASE_GRACE));
        // Under contention, the coordination stores lock a mark to change it. The watchdog may do
        // that long after the call, so the age of such a lock counts.
        let is_new_mark = key.ends_with(MARK) && recently <= seen;
        let calls = self.clients.get(owner);
        let is_needed = calls.is_some_and(|calls| is_new_mark || calls.needs(key, recently));
        let expiry = self.suspended.get(&**token);
        let is_suspended = expiry.is_some_and(|expiry| recently <= *expiry);
        (!is_needed && !is_suspended).then_some(Leftover {
            key,
            token,
            owner,
            first,
            requested: self.requested,
            at: event.at,
            until: *until,
        })
    }

    /// Records the excuse for a leftover lock, or else a violation.
    fn judge(&mut self, lock: &Leftover<'a>, events: &[Event], failed: &Failed) {
        let Leftover {
            key, token, owner, ..
        } = *lock;
        let Some(calls) = self.clients.get(owner) else {
            let what =
                format!("`{key}` is held for `{owner}` ({token}), which is no client of this run");
            return self.report(token, key, lock.at, what);
        };
        if let Some(excuse) = lock.excuse(calls, events, failed) {
            let locks = self.by_excuse.entry(excuse).or_default();
            locks.insert((key, token));
        } else {
            let what = format!(
                "`{key}` is held for {owner} ({token}), which has had no call for it for a while"
            );
            self.report(token, key, lock.at, what);
        }
    }

    fn report(&mut self, id: &'a str, key: &str, at: Timestamp, what: String) {
        self.violations.entry(id).or_insert(Violation {
            promise: Promise::Left,
            what,
            key: key.to_owned(),
            at,
        });
    }
}

/// A sighting of a lock that no recent call of its client needs.
struct Leftover<'a> {
    key: &'a str,
    token: &'a str,
    owner: &'a str,
    /// When the watcher requested the first snapshot with this lock, or the last list without it.
    first: Timestamp,
    /// When the watcher sent the request of this sighting.
    requested: Timestamp,
    /// When the watcher had the reply.
    at: Timestamp,
    /// When the lock expires.
    until: Timestamp,
}

impl Leftover<'_> {
    /// Returns the first of the module's excuses that applies.
    fn excuse(&self, calls: &Calls<'_>, events: &[Event], failed: &Failed) -> Option<&'static str> {
        let Leftover {
            key,
            token,
            owner,
            first,
            requested,
            at,
            until,
        } = *self;
        let lookback = if until > at + ttl() {
            CLOCK_STEP_LOOKBACK
        } else {
            scaled(RELEASE_GRACE)
        };
        let recent = requested.saturating_sub(scaled(RELEASE_GRACE))..=at;
        if may_be_left(
            owner,
            key,
            requested.saturating_sub(lookback).min(first),
            at,
            failed,
        ) {
            Some("leftover locks during a fault")
        } else if calls.last_activity + scaled(MAX_SILENCE) < requested {
            Some("leftover locks of a silent client")
        } else if is_released_slowly(events, token, &recent) && is_overloaded(events, &recent) {
            Some(SLOW_RELEASE)
        } else {
            None
        }
    }
}

/// Returns whether a fault may have blocked the owner's release between `from` and `to`, or a loss
/// may have undone it. A snapshot or a lagging replica can bring a released lock back.
fn may_be_left(owner: &str, key: &str, from: Timestamp, to: Timestamp, failed: &Failed) -> bool {
    let client = owner.strip_prefix("client-").unwrap_or_default();
    failed.may_delay(client, from, to) || failed.losses_between(key, from, to).next().is_some()
}

/// Returns whether a slow release of the lock with this token was in flight during `time`.
fn is_released_slowly(events: &[Event], lock: &str, time: &RangeInclusive<Timestamp>) -> bool {
    let mut later = events.iter().filter(|event| event.at >= *time.start());
    later.any(|event| matches!(&event.what, What::SlowRelease { token, began } if token == lock && began <= time.end()))
}

/// Returns whether one of the watcher's replies came late during `time`. The watcher is another
/// process and releases nothing, so a release that hangs in the client can't excuse itself.
fn is_overloaded(events: &[Event], time: &RangeInclusive<Timestamp>) -> bool {
    let reply = |event: &Event| match event.what {
        What::Snapshot(_) => Some((event.at, PAUSE)),
        What::Listed(_) => Some((event.at, LIST_PAUSE)),
        _ => None,
    };
    let replies: Vec<_> = events.iter().filter_map(reply).collect();
    let mut pairs = replies.iter().zip(replies.iter().skip(1));
    pairs.any(|((before, _), (at, pause))| {
        time.contains(at) && *at - *before > scaled(*pause * OVERLOAD_FACTOR)
    })
}

/// Returns whether a call, given as `<function> <number>`, may need `key`.
///
/// The journal has only the first key of a `Both..` call, so that call may need any key of its
/// kind. A call or a key in an unknown format always matches.
fn may_need(call: &str, key: &str) -> bool {
    let (Some((function, number)), Some((kind, of_key))) =
        (call.split_once(' '), key.split_once(':'))
    else {
        return true;
    };
    let is_any = |names: &[Call]| names.iter().any(|name| format!("{name:?}") == function);
    let is_kind = match kind {
        "x" => is_any(&EXCLUSIVE) || is_any(&TICKETED),
        "rw" => is_any(&READERS_AND_WRITERS),
        // The scheduler is one call that lasts as long as its client. So only the end of a run
        // shows a leftover lock of a job.
        "job" => return function == "Scheduled",
        "order" if is_any(&POSTING) => {
            return number.parse().is_ok_and(|order| lock_key(order) == key);
        }
        "order" => is_any(&PAYING),
        "charge" => is_any(&CHARGING),
        _ => is_any(&PERMITTED),
    };
    is_kind && (number == of_key.trim_end_matches(MARK) || function.starts_with("Both"))
}

/// Returns the owner name under which a worker's client appears in the store.
fn owner_of(worker: &str) -> String {
    worker
        .split('.')
        .next()
        .and_then(|number| number.parse().ok())
        .map_or_else(String::new, owner)
}

/// Returns the key in a name such as `lock:{x:1}:fence`.
fn key_of(name: &str) -> &str {
    name.split(['{', '}']).nth(1).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;

    fn is_wrong(journal: &str) -> bool {
        let events = read(journal);
        !check(&events, &Failed::of(&events), &mut Excuses::default())
            .violations
            .is_empty()
    }

    /// A call lasts from 10 to 50 ms, and the watcher sees its lock at 600 ms. Returns whether that
    /// is a violation.
    fn seen_late(more: &str) -> bool {
        let calls =
            "10000000 7.1 call Tried 1\n50000000 7.1 done dropped\n500000000 7.4 call Tried 3\n";
        is_wrong(&format!(
            "{calls}{more}600000000 - looked 590000000\n600000000 - stands x:1 t client-7 700000000\n"
        ))
    }

    #[test]
    fn a_lock_long_after_its_call_is_a_violation() {
        assert!(seen_late(""));
        assert!(!is_wrong(
            "10 7.1 call Tried 1\n600000000 - looked 590000000\n600000000 - stands x:1 t client-7 700000000\n"
        ));
    }

    #[test]
    fn an_unknown_owner_is_a_violation_even_during_a_fault() {
        let seen = |owner| {
            is_wrong(&format!(
                "1 7.1 call Tried 1\n2 - broken server 2 9\n5 - looked 4\n5 - stands x:1 t {owner} 9\n"
            ))
        };
        assert_eq!(["client-7", "client-8", ""].map(seen), [false, true, true]);
    }

    /// A call ends at 50 ms. Its lock is in a list that is requested at `sent` ms, and answered at
    /// 1.9 s.
    fn is_listed_late(sent: u64, more: &str) -> bool {
        let calls = "10000000 7.1 call Tried 1\n50000000 7.1 done ok\n1800000000 7.1 call Tried 3\n1800000001 7.1 done ok\n";
        is_wrong(&format!(
            "{calls}{more}1900000000 - listed {sent}000000\n1900000000 - stands x:1 t client-7 0\n"
        ))
    }

    #[test]
    fn a_listed_lock_counts_from_the_start_of_the_list() {
        assert!(is_listed_late(1_890, ""));
        assert!(!is_listed_late(40, ""));
    }

    #[test]
    fn a_fault_excuses_a_listed_lock_only_since_the_last_list_without_it() {
        let fault = "45000000 - broken server 40000000 45000000\n";
        assert!(!is_listed_late(
            1_890,
            &format!("{fault}30000000 - listed 30000000\n")
        ));
        assert!(is_listed_late(
            1_890,
            &format!("{fault}900000000 - listed 900000000\n")
        ));
    }

    #[test]
    fn a_silent_client_is_excused() {
        let calls = "10000000 7.1 call Tried 1\n50000000 7.1 done dropped\n";
        let seen = "600000000 - looked 590000000\n600000000 - stands x:1 t client-7 700000000\n";
        assert!(!is_wrong(&format!("{calls}{seen}")));
    }

    #[test]
    fn another_call_of_the_client_may_need_the_lock() {
        assert!(!seen_late("300000000 7.2 call Waited 1\n"));
        assert!(!seen_late(
            "300000000 7.2 call BothTried 2\n400000000 7.2 done ok\n"
        ));
        assert!(seen_late(
            "300000000 7.2 call Waited 2\n300000000 7.3 call ReadTried 1\n300000000 8.1 call Tried 1\n"
        ));
    }

    #[test]
    fn only_a_fault_of_the_owner_or_the_server_excuses_a_leftover() {
        assert!(!seen_late("45000000 - broken 7 40000000 45000000\n"));
        assert!(!seen_late("45000000 - broken server 40000000 45000000\n"));
        assert!(seen_late("45000000 - broken 8 40000000 45000000\n"));
    }

    /// The lock is 540 ms old, which is 190 ms too much.
    #[test]
    fn a_stall_excuses_only_its_own_length() {
        let stall = |from: u64, to: u64| format!("{to}000000 - stall {from}000000 {to}000000\n");
        assert!(seen_late(&stall(300, 360)) && seen_late(&stall(300, 480)));
        assert!(!seen_late(&stall(300, 500)));
        assert!(!seen_late(&(stall(100, 200) + &stall(400, 500))));
        assert!(seen_late(&stall(500, 5_000)), "most of it came later");
    }

    /// Like `seen_late`, with a snapshot every `pause` ms.
    fn seen_late_with_snapshots(pause: usize, more: &str) -> bool {
        let replies: Vec<_> = (1..590)
            .step_by(pause)
            .map(|at| format!("{at}000000 - looked {at}000000\n"))
            .collect();
        seen_late(&format!("{}{more}", replies.concat()))
    }

    #[test]
    fn a_slow_release_excuses_only_its_lock_and_its_time() {
        let seen_late = |more| seen_late_with_snapshots(50, more);
        assert!(!seen_late("460000000 7 slow t 60000000\n"));
        assert!(!seen_late("700000000 7 slow t 300000000\n"));
        assert!(seen_late("460000000 7 slow u 60000000\n"), "another lock");
        assert!(
            seen_late("200000000 7 slow t 60000000\n"),
            "it ended long before"
        );
        assert!(
            seen_late("900000000 7 slow t 700000000\n"),
            "it began too late"
        );
    }

    #[test]
    fn a_slow_release_on_a_fast_server_excuses_nothing() {
        assert!(seen_late_with_snapshots(
            12,
            "460000000 7 slow t 60000000\n"
        ));
    }

    /// A charge ends at 50 ms, and the watcher sees a lock at these times.
    fn charge_seen_at(key: &str, replies: &[u64]) -> String {
        let reply = |at| {
            format!(
                "{at}000000 7.1 call Tried 3\n{at}000000 - looked {at}000000\n{at}000000 - stands {key} t client-7 0\n"
            )
        };
        let replies: Vec<_> = replies.iter().map(reply).collect();
        format!(
            "10000000 7.7 call Charged 1\n50000000 7.7 done dropped\n{}",
            replies.concat()
        )
    }

    #[test]
    fn the_lock_of_a_charge_has_no_extra_time() {
        let is_left = |at| is_wrong(&charge_seen_at("charge:1", &[at]));
        assert!(!is_left(300) && is_left(500));
    }

    #[test]
    fn the_lock_of_a_mark_counts_from_its_first_sighting() {
        let is_left = |replies| is_wrong(&charge_seen_at("charge:1%distlock.mark", replies));
        assert!(!is_left(&[2_000, 2_300]) && is_left(&[2_000, 2_400]));
    }

    #[test]
    fn an_entry_without_an_expiry_is_a_violation() {
        assert!(is_wrong("5 - endless lock:{x:1}:fence (-1 ms)\n"));
    }
}
