//! Checks that nothing is left behind in the store: each entry expires, and a lock is released soon
//! after its call, however that call ends.
//!
//! The check reads the journal's `call`, `done`, `suspended`, `looked`, `listed`, `stands`,
//! `endless`, `slow`, `lost`, `broken` and `stall` lines. It also treats any line that a client
//! writes as proof that the client is still running.
//!
//! # Rules
//!
//! 1. Every entry in the store expires within the expected time. The journal records any entry that
//!    doesn't as an `endless` line.
//! 2. Each lock that the watcher sees belongs to a client of this run.
//! 3. That client has a call that may need the key. The call must be in progress, or have ended at
//!    most [`RELEASE_GRACE`] before the watcher's request. For a lock on an at-most-once call's
//!    in-progress marker, this grace period may instead start when the watcher first sees the lock.
//!    For a suspended lock whose caller received a ticket, it starts when the suspension expires.
//!    Machine stalls don't count towards the grace period.
//!
//! # Tolerated cases
//!
//! A violation of rule 3 is tolerated in the following cases. The other rules have no exceptions.
//!
//! - **A fault** may have blocked the release, or a data loss may have undone it. We look for such
//!   a fault from the time when the lock first appeared, and always go back at least
//!   `RELEASE_GRACE`. If the lock's remaining time exceeds one ttl, we go back at least
//!   [`CLOCK_STEP_LOOKBACK`]. If we find a fault, the lock may stay held indefinitely.
//! - **The client is silent**: it has written nothing to the journal for [`MAX_SILENCE`], so it may
//!   not be getting any CPU time. The lock may stay for as long as the client remains silent.
//! - **The release was slow on an overloaded machine**: both the release and one of the watcher's
//!   polls were slow within the last `RELEASE_GRACE`. The run still fails if this affects more than
//!   1% of the locks.
//!
//! # Blind spots
//!
//! The check matches locks to calls by client and key rather than by token, so it misses a lock
//! that was left behind if the same client makes another call for that key. It always assumes that
//! the scheduled job's locks are still needed. Rule 1 is only checked on a single Redis server and
//! on PostgreSQL, because `endless` lines come from snapshots, which the other topologies don't
//! support.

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

/// How long a lock may stay held after its call ends. A dropped call releases its lock in the
/// background, which can take a while on a busy machine.
const RELEASE_GRACE: Duration = Duration::from_millis(350);
/// A client that hasn't written to the journal for this long is treated as stalled.
const MAX_SILENCE: Duration = Duration::from_millis(250);
/// The machine is considered overloaded if the gap between two of the watcher's replies exceeds
/// this multiple of its polling interval.
const OVERLOAD_FACTOR: u32 = 3;
/// How far back to look for a fault if a lock's remaining time exceeds one ttl. That happens when
/// the server's clock jumps back after the lock was set. The jump can be up to 10 s, and delays the
/// lock's expiry by the same amount.
const CLOCK_STEP_LOOKBACK: Duration = Duration::from_secs(12);

/// The report's label for locks that stayed held too long because the release request was slow. The
/// run fails if there are too many of them.
const SLOW_RELEASE: &str = "leftover locks with a slow release";

/// The results of the check.
pub(super) struct Left {
    pub(super) violations: Vec<Violation>,
    /// How many locks the watcher saw.
    pub(super) seen: usize,
    /// How many of those locks stayed too long, but were tolerated because their release was slow.
    pub(super) slow: usize,
}

/// The calls of one client.
#[derive(Default)]
struct Calls<'a> {
    /// Each worker's current call, as `<function> <number>`.
    open: BTreeMap<&'a str, &'a str>,
    /// The finished calls with their end times, sorted by end time.
    done: Vec<(Timestamp, &'a str)>,
    /// When the client last wrote to the journal.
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

/// Checks each entry that was seen in the store during the run. Each lock, and each entry that
/// doesn't expire in time, is reported at most once.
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

/// The state that the check builds up as it goes through the journal looking for leftover locks.
#[derive(Default)]
struct Check<'a> {
    clients: BTreeMap<String, Calls<'a>>,
    /// The violations, keyed by the lock's token, or by the entry's name if the entry doesn't
    /// expire in time.
    violations: BTreeMap<&'a str, Violation>,
    /// The key and token of each lock that was left behind but tolerated, grouped by the reason for
    /// tolerating it.
    by_excuse: BTreeMap<&'static str, BTreeSet<(&'a str, &'a str)>>,
    /// Maps the key and token of each lock to two times: when the lock is assumed to have appeared
    /// (`Leftover::first`), and when the watcher first saw it.
    first: BTreeMap<(&'a str, &'a str), (Timestamp, Timestamp)>,
    /// Maps the token of each suspended lock to the latest time at which the suspension can expire.
    suspended: BTreeMap<&'a str, Timestamp>,
    /// When the watcher sent its latest request.
    requested: Timestamp,
    /// The assumed creation time (`Leftover::first`) of any lock that appears for the first time in
    /// the watcher's latest reply.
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
            // Listing may fail for a while after a fault, so a lock that the fault left behind may
            // only show up much later. We therefore assume that a new lock has existed since the
            // previous listing.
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

    /// If `event` reports a lock in the store that none of its client's recent calls needs, returns
    /// that leftover lock.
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
        // Under contention, the coordination stores lock an at-most-once call's in-progress marker
        // in order to update it. The watchdog may do that long after the call has ended, so for
        // such a lock we check how long it has existed instead of looking for a matching call.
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

    /// Records a violation for a lock that was left behind, or the reason why that lock is
    /// tolerated.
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

/// A lock that was seen in the store, although none of its client's recent calls needs it.
struct Leftover<'a> {
    key: &'a str,
    token: &'a str,
    owner: &'a str,
    /// When this lock is assumed to have appeared. If the watcher takes snapshots, this is when it
    /// requested the first snapshot that contained the lock. If it lists the locks instead, this is
    /// when it requested the last listing without the lock.
    first: Timestamp,
    /// When the watcher sent the request that returned this lock.
    requested: Timestamp,
    /// When the watcher received the reply.
    at: Timestamp,
    /// When the lock expires.
    until: Timestamp,
}

impl Leftover<'_> {
    /// Returns the reason for tolerating this leftover lock, or `None` if it is a violation. The
    /// module docs list the possible reasons.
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

/// Returns whether a fault between `from` and `to` may have stopped `owner` from releasing the
/// lock, or a data loss may have undone the release. Restoring a snapshot or promoting a lagging
/// replica can bring a released lock back.
fn may_be_left(owner: &str, key: &str, from: Timestamp, to: Timestamp, failed: &Failed) -> bool {
    let client = owner.strip_prefix("client-").unwrap_or_default();
    failed.may_delay(client, from, to) || failed.losses_between(key, from, to).next().is_some()
}

/// Returns whether a slow release of the lock with this token was in flight during `time`.
fn is_released_slowly(events: &[Event], lock: &str, time: &RangeInclusive<Timestamp>) -> bool {
    let mut later = events.iter().filter(|event| event.at >= *time.start());
    later.any(|event| matches!(&event.what, What::SlowRelease { token, began } if token == lock && began <= time.end()))
}

/// Returns whether one of the watcher's replies arrived late during `time`. We use the watcher to
/// detect overload because it runs in another process and never releases locks. That way, a release
/// that hangs inside the client isn't mistaken for an overloaded machine.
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
/// For calls that take two locks (`BothWaited` and `BothTried`), the journal records only the first
/// key, so they match any key of the same kind. A call or a key in an unknown format always
/// matches.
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
        // The scheduler is a single call that runs for as long as its client does, so a lock that
        // the job leaves behind can only be detected at the end of a test run.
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

    /// Returns whether the check finds a violation if a call runs from 10 to 50 ms and its lock is
    /// still in the store at 600 ms. `more` contains additional journal lines.
    fn seen_late(more: &str) -> bool {
        let calls =
            "10000000 7.1 call Tried 1\n50000000 7.1 done dropped\n500000000 7.4 call Tried 3\n";
        is_wrong(&format!(
            "{calls}{more}600000000 - looked 590000000\n600000000 - stands x:1 t client-7 700000000\n"
        ))
    }

    #[test]
    fn a_lock_still_held_long_after_its_call_ended_is_a_violation() {
        assert!(seen_late(""));
        assert!(!is_wrong(
            "10 7.1 call Tried 1\n600000000 - looked 590000000\n600000000 - stands x:1 t client-7 700000000\n"
        ));
    }

    #[test]
    fn a_lock_with_an_unknown_owner_is_a_violation_even_during_a_fault() {
        let seen = |owner| {
            is_wrong(&format!(
                "1 7.1 call Tried 1\n2 - broken server 2 9\n5 - looked 4\n5 - stands x:1 t {owner} 9\n"
            ))
        };
        assert_eq!(["client-7", "client-8", ""].map(seen), [false, true, true]);
    }

    /// Returns whether the check finds a violation if a call ends at 50 ms, and its lock appears in
    /// a listing that is requested at `sent` ms and answered at 1.9 s.
    fn is_listed_late(sent: u64, more: &str) -> bool {
        let calls = "10000000 7.1 call Tried 1\n50000000 7.1 done ok\n1800000000 7.1 call Tried 3\n1800000001 7.1 done ok\n";
        is_wrong(&format!(
            "{calls}{more}1900000000 - listed {sent}000000\n1900000000 - stands x:1 t client-7 0\n"
        ))
    }

    /// The call was still running when the listing was requested, so its lock wasn't left behind.
    #[test]
    fn a_slow_listing_may_show_the_lock_of_a_call_that_has_since_ended() {
        assert!(is_listed_late(1_890, ""));
        assert!(!is_listed_late(40, ""));
    }

    #[test]
    fn an_unreleased_lock_that_first_appears_long_after_a_fault_is_a_violation() {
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
    fn an_unreleased_lock_is_tolerated_while_its_client_is_unresponsive() {
        let calls = "10000000 7.1 call Tried 1\n50000000 7.1 done dropped\n";
        let seen = "600000000 - looked 590000000\n600000000 - stands x:1 t client-7 700000000\n";
        assert!(!is_wrong(&format!("{calls}{seen}")));
    }

    #[test]
    fn a_lock_may_remain_while_another_call_of_the_same_client_needs_it() {
        assert!(!seen_late("300000000 7.2 call Waited 1\n"));
        assert!(!seen_late(
            "300000000 7.2 call BothTried 2\n400000000 7.2 done ok\n"
        ));
        assert!(seen_late(
            "300000000 7.2 call Waited 2\n300000000 7.3 call ReadTried 1\n300000000 8.1 call Tried 1\n"
        ));
    }

    #[test]
    fn an_unreleased_lock_is_tolerated_only_if_a_fault_affected_its_owner_or_the_server() {
        assert!(!seen_late("45000000 - broken 7 40000000 45000000\n"));
        assert!(!seen_late("45000000 - broken server 40000000 45000000\n"));
        assert!(seen_late("45000000 - broken 8 40000000 45000000\n"));
    }

    /// The lock is still in the store 540 ms after its call has ended, which exceeds the grace
    /// period by 190 ms.
    #[test]
    fn a_stall_extends_the_grace_period_only_by_its_own_length() {
        let stall = |from: u64, to: u64| format!("{to}000000 - stall {from}000000 {to}000000\n");
        assert!(seen_late(&stall(300, 360)) && seen_late(&stall(300, 480)));
        assert!(!seen_late(&stall(300, 500)));
        assert!(!seen_late(&(stall(100, 200) + &stall(400, 500))));
        assert!(seen_late(&stall(500, 5_000)), "most of it came later");
    }

    /// Like `seen_late`, but the watcher also takes a snapshot every `pause` ms.
    fn seen_late_with_snapshots(pause: usize, more: &str) -> bool {
        let replies: Vec<_> = (1..590)
            .step_by(pause)
            .map(|at| format!("{at}000000 - looked {at}000000\n"))
            .collect();
        seen_late(&format!("{}{more}", replies.concat()))
    }

    /// A slow release only counts if it was for the same lock, and was in flight shortly before the
    /// watcher saw that lock.
    #[test]
    fn a_leftover_lock_is_tolerated_if_its_own_release_request_was_slow() {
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
    fn a_slow_release_is_a_violation_if_the_server_responds_quickly() {
        assert!(seen_late_with_snapshots(
            12,
            "460000000 7 slow t 60000000\n"
        ));
    }

    /// Returns a journal in which a charge call ends at 50 ms, and the watcher sees a lock on `key`
    /// at each of the times in `replies`.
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
    fn the_lock_of_an_at_most_once_call_has_the_normal_grace_period() {
        let is_left = |at| is_wrong(&charge_seen_at("charge:1", &[at]));
        assert!(!is_left(300) && is_left(500));
    }

    #[test]
    fn an_in_progress_marker_may_stay_locked_briefly_after_the_lock_is_first_seen() {
        let is_left = |replies| is_wrong(&charge_seen_at("charge:1%distlock.mark", replies));
        assert!(!is_left(&[2_000, 2_300]) && is_left(&[2_000, 2_400]));
    }

    #[test]
    fn an_entry_without_an_expiry_is_a_violation() {
        assert!(is_wrong("5 - endless lock:{x:1}:fence (-1 ms)\n"));
    }
}
