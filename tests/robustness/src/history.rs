//! Parses the journal into events, and uses them to reconstruct each lock holder's lease.
//!
//! A line is `<stamp> <who> <word> <fields>`. [`What`] lists the words. All timestamps, and all
//! times in the fields, are nanoseconds of `CLOCK_MONOTONIC`. All processes share that clock, and
//! no injected fault changes it.
//!
//! # Terms
//!
//! - A *client* is a process that uses distlock. It has a number, such as `7`.
//! - A *worker* is a task of a client that makes one call at a time, such as `7.1`.
//! - A *body* is the function that runs under a lock. It works in *steps* of a few milliseconds.
//! - A *holder* is one run of a body under one key. Its name is `<worker>/<stamp>/<key>`. A second
//!   file, the log of holders, records its steps. A *hold* lasts from its start to its last step.
//! - The *watcher* is a task of the test's main process that polls the store for its locks.
//! - A *token* is the random ID of an acquisition. Calls that hand a lock over within their process
//!   share it. A *fencing token* is the number that increases from one holder to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use harness::holders::{self, Kind};

use crate::client::ttl;
use crate::loss::{Ahead, Broken, Loss, Stall};
use crate::timestamp::Timestamp;

/// One line of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// The line's timestamp.
    pub(crate) at: Timestamp,
    /// Who wrote the line: a worker (`7.1`), a client's store wrapper (`7`), or the main process
    /// (`-`).
    pub(crate) who: String,
    pub(crate) what: What,
}

/// The type and contents of a journal line. Each variant's documentation begins with its format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum What {
    /// `call <function> <number>`: a worker starts a call. The number identifies its first key.
    Call(String),
    /// `acquired <key>`: the store has confirmed that a client acquired a lock, or that a lock was
    /// transferred to the client. This isn't logged for handovers within a process.
    Acquired(String),
    /// `grant <holder> <fence>`: a locked function starts. There is one line for each of its keys.
    /// `fence` is its fencing token, or `-` if it has none.
    Grant {
        holder: String,
        fence: Option<u64>,
    },
    /// `believes <token> <until>`: a locked function believes that its lease is valid until
    /// `until`. The function logs this when it starts, and whenever it sees that the lease has been
    /// renewed.
    Deadline {
        token: String,
        until: Timestamp,
    },
    /// `looked <sent>`: the watcher took a snapshot of the store at some point between `sent` and
    /// this line's timestamp. The locks in the snapshot follow as `stands` lines with the same
    /// timestamp.
    Snapshot(Timestamp),
    /// `listed <sent>`: like `looked`, but the locks were read with `LockManager::list`. The
    /// listing isn't atomic, and its expiry times may be based on a client's wall clock.
    Listed(Timestamp),
    /// `stands <key> <token> <owner> <until>`: the watcher has seen a lock, or one holder of a
    /// shared lock. If the line follows a `looked` line, `until` is an upper bound on the lock's
    /// expiry.
    StoredLock {
        key: String,
        token: String,
        owner: String,
        until: Timestamp,
    },
    /// `endless <name> (<ttl> ms)`: a snapshot contains an entry that never expires, or that
    /// expires later than any distlock entry should.
    Endless(String),
    /// `late <key> <by>`: a locked function was still working `by` nanoseconds after its lease's
    /// deadline.
    Late {
        key: String,
        by: Duration,
    },
    /// `done <outcome>`: a worker's call has ended. Typical outcomes are `ok`, `dropped` and
    /// `lost Gone`.
    Done(String),
    /// `write <register> <fence> <value>`: a locked function is about to send a write with its
    /// fencing token.
    Write {
        register: String,
        fence: u64,
        value: u64,
    },
    /// `wrote <1 or 0>`: the worker's write was accepted (`1`), or rejected because of its fencing
    /// token (`0`).
    Wrote(bool),
    /// `read <register>`: a worker is about to send a read. `was <value>` records the reply.
    Read {
        register: String,
    },
    Was(u64),
    /// `saved <key> <token>`: the store has confirmed that it saved the result of the call that
    /// held the lock with this token.
    Saved {
        key: String,
        token: String,
    },
    /// `settled <token>`: a client is about to release an order's lock, and the request doesn't
    /// include a result. If the call produced a result, the store has already saved or rejected it.
    Settled {
        token: String,
    },
    /// `slow <token> <began>`: a release, or a renewal that saves a result, took more than 100 ms.
    /// This is logged whether the request succeeded or failed.
    SlowRelease {
        token: String,
        began: Timestamp,
    },
    /// `unsettled <key> <token> <began>`: a release has completed, but an earlier, delayed request
    /// could still acquire the lock. This line and `unreleased` are only used to print timelines.
    Unsettled {
        key: String,
        token: String,
        began: Timestamp,
    },
    /// `unreleased <key> <token> <began>`: a release has failed.
    Unreleased {
        key: String,
        token: String,
        began: Timestamp,
    },
    /// `got <key> <token>`: an idempotent call has returned a result. `token` identifies the lock
    /// holder that computed it.
    Got {
        key: String,
        token: String,
    },
    /// `effect <key> <since> <marked>`: the function of an at-most-once call has performed its side
    /// effect. The call began at `since`, and the function started running at `marked`.
    Effect {
        key: String,
        since: Timestamp,
        marked: Timestamp,
    },
    /// `paused <effect> <settled>`: a client was paused while it was performing a side effect.
    /// `effect` is the timestamp of the `effect` line. The client didn't finish writing that line
    /// until after `settled`, which is the lease deadline plus the `settle` period.
    Paused {
        effect: Timestamp,
        settled: Timestamp,
    },
    /// `suspended <key> <token> <sent>`: a worker has suspended the lock with this token, and
    /// received a ticket. It called `suspend` at `sent`, with a duration of one ttl.
    Suspended {
        key: String,
        token: String,
        sent: Timestamp,
    },
    /// `resumes <token>`: a worker is about to try to resume the suspended lock with this token.
    Resumes(String),
    /// `resumed <key> <token>`: a worker has resumed the suspended lock with this token, and is
    /// about to start its work.
    Resumed {
        key: String,
        token: String,
    },
    /// `asked <1 or 0>`: `recover` has looked for the side effect of an earlier attempt, and either
    /// found it (`1`) or didn't (`0`).
    Asked(bool),
    /// `replayed`: the HTTP layer has replayed a saved response.
    Replayed,
    /// `began <key>`: a run of the job has begun. The key contains the time for which the run was
    /// scheduled, or at which it was triggered.
    Began(String),
    /// `finished <key>`: the job's function has returned, but the outcome of the run hasn't been
    /// saved yet.
    Finished(String),
    /// `skipped <key>`: a client is about to record this run as skipped in the job's history.
    Skipped(String),
    /// `history <sent> <time>`: the watcher has read the job's history. It sent the request at
    /// `sent`, when the real wall clock showed `time` seconds.
    History {
        sent: Timestamp,
        time: u64,
    },
    /// `entry <outcome> <due> <count>`: the job's history has a new entry for the run that was
    /// scheduled for `due`. Consecutive skipped runs share one entry, in which case `count` is
    /// their number and `due` refers to the last one.
    Entry {
        is_skip: bool,
        due: u64,
        count: u64,
    },
    /// `count <counter>`: a locked function is about to read a counter, in order to increment it
    /// without a fencing token.
    Count {
        counter: String,
    },
    /// `counted <value>`: the worker has successfully written the incremented counter value.
    Counted(u64),
    /// `fault <text>`: marks the start or end of an injected fault, or the end of all fault
    /// injection.
    Fault(String),
    /// `lost ..`: a server may have lost locks or results.
    Lost(Loss),
    /// `broken ..`: records which client or server a fault affected, and when the fault began and
    /// ended.
    Broken(Broken),
    /// `ahead ..`: a server's wall clock was ahead, and has been set back.
    Ahead(Ahead),
    /// `stall <from> <to>`: the machine has stalled. These lines are added after the run.
    Stall(Stall),
}

/// Parses a journal, and sorts its events by timestamp. Events with equal timestamps keep their
/// order.
///
/// # Panics
///
/// Panics if a line is malformed.
pub(crate) fn read(text: &str) -> Vec<Event> {
    let mut events: Vec<Event> = text.lines().map(event).collect();
    events.sort_by_key(|event| event.at);
    events
}

fn event(line: &str) -> Event {
    let parsed = (|| {
        let (stamp, rest) = line.split_once(' ')?;
        let (who, rest) = rest.split_once(' ')?;
        Some(Event {
            at: stamp.parse().ok()?,
            who: who.to_owned(),
            what: what(rest)?,
        })
    })();
    parsed.unwrap_or_else(|| panic!("not a line of a journal: `{line}`"))
}

fn what(text: &str) -> Option<What> {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    of_call(word, rest)
        .or_else(|| of_ticket(word, rest))
        .or_else(|| of_store(word, rest))
        .or_else(|| of_main_process(word, rest))
}

/// Parses the journal lines that calls and their locked functions write.
fn of_call(word: &str, rest: &str) -> Option<What> {
    let mut words = rest.split(' ');
    Some(match word {
        "call" => What::Call(rest.to_owned()),
        "grant" => What::Grant {
            holder: words.next()?.to_owned(),
            fence: words.next().and_then(|fence| fence.parse().ok()),
        },
        "believes" => What::Deadline {
            token: words.next()?.to_owned(),
            until: words.next()?.parse().ok()?,
        },
        "late" => What::Late {
            key: words.next()?.to_owned(),
            by: Duration::from_nanos(words.next()?.parse().ok()?),
        },
        "done" => What::Done(rest.to_owned()),
        "write" => What::Write {
            register: words.next()?.to_owned(),
            fence: words.next()?.parse().ok()?,
            value: words.next()?.parse().ok()?,
        },
        "wrote" => What::Wrote(rest == "1"),
        "read" => What::Read {
            register: words.next()?.to_owned(),
        },
        "was" => What::Was(rest.parse().ok()?),
        "got" => What::Got {
            key: words.next()?.to_owned(),
            token: words.next()?.to_owned(),
        },
        "effect" => What::Effect {
            key: words.next()?.to_owned(),
            since: words.next()?.parse().ok()?,
            marked: words.next()?.parse().ok()?,
        },
        "paused" => What::Paused {
            effect: words.next()?.parse().ok()?,
            settled: words.next()?.parse().ok()?,
        },
        "asked" => What::Asked(rest == "1"),
        "replayed" => What::Replayed,
        "began" => What::Began(rest.to_owned()),
        "finished" => What::Finished(rest.to_owned()),
        "count" => What::Count {
            counter: words.next()?.to_owned(),
        },
        "counted" => What::Counted(rest.parse().ok()?),
        _ => return None,
    })
}

/// Parses the lines of calls that suspend or resume a lock.
fn of_ticket(word: &str, rest: &str) -> Option<What> {
    let mut words = rest.split(' ');
    Some(match word {
        "suspended" => What::Suspended {
            key: words.next()?.to_owned(),
            token: words.next()?.to_owned(),
            sent: words.next()?.parse().ok()?,
        },
        "resumes" => What::Resumes(rest.to_owned()),
        "resumed" => What::Resumed {
            key: words.next()?.to_owned(),
            token: words.next()?.to_owned(),
        },
        _ => return None,
    })
}

/// Parses the lines that a client's store wrapper writes.
fn of_store(word: &str, rest: &str) -> Option<What> {
    let mut words = rest.split(' ');
    Some(match word {
        "acquired" => What::Acquired(rest.to_owned()),
        "saved" => What::Saved {
            key: words.next()?.to_owned(),
            token: words.next()?.to_owned(),
        },
        "settled" => What::Settled {
            token: rest.to_owned(),
        },
        "slow" => What::SlowRelease {
            token: words.next()?.to_owned(),
            began: words.next()?.parse().ok()?,
        },
        "skipped" => What::Skipped(rest.to_owned()),
        "unsettled" => What::Unsettled {
            key: words.next()?.to_owned(),
            token: words.next()?.to_owned(),
            began: words.next()?.parse().ok()?,
        },
        "unreleased" => What::Unreleased {
            key: words.next()?.to_owned(),
            token: words.next()?.to_owned(),
            began: words.next()?.parse().ok()?,
        },
        _ => return None,
    })
}

/// Parses the lines that the watchers and the fault injector write.
fn of_main_process(word: &str, rest: &str) -> Option<What> {
    let mut words = rest.split(' ');
    Some(match word {
        "looked" => What::Snapshot(rest.parse().ok()?),
        "listed" => What::Listed(rest.parse().ok()?),
        "stands" => What::StoredLock {
            key: words.next()?.to_owned(),
            token: words.next()?.to_owned(),
            owner: words.next()?.to_owned(),
            until: words.next()?.parse().ok()?,
        },
        "endless" => What::Endless(rest.to_owned()),
        "history" => What::History {
            sent: words.next()?.parse().ok()?,
            time: words.next()?.parse().ok()?,
        },
        "entry" => What::Entry {
            is_skip: words.next()? == "skipped",
            due: words.next()?.parse().ok()?,
            count: words.next()?.parse().ok()?,
        },
        "fault" => What::Fault(rest.to_owned()),
        "lost" => What::Lost(Loss::read(rest)?),
        "broken" => What::Broken(Broken::read(rest)?),
        "ahead" => What::Ahead(Ahead::read(rest)?),
        "stall" => What::Stall(Stall::read(rest)?),
        _ => return None,
    })
}

/// The period during which a function was known to be using a lock, from its start to the last work
/// that it logged. This is [`holders::Hold`] with the times converted to [`Timestamp`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hold {
    /// The holder's name.
    pub(crate) token: String,
    pub(crate) kind: Kind,
    pub(crate) key: String,
    pub(crate) from: Timestamp,
    pub(crate) to: Timestamp,
    pub(crate) steps: usize,
    /// How many of the locked function's units of work were interrupted by a process pause.
    pub(crate) interrupted: usize,
}

/// Parses the log of lock holders, and sorts the entries by start time.
pub(crate) fn holds(log: &str) -> Vec<Hold> {
    let convert = |hold: holders::Hold| Hold {
        token: hold.token,
        kind: hold.kind,
        key: hold.key,
        from: Timestamp::from_nanos(hold.from),
        to: Timestamp::from_nanos(hold.to),
        steps: hold.steps,
        interrupted: hold.interrupted,
    };
    holders::holds(log).into_iter().map(convert).collect()
}

/// A holder's lease, as the locked function saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leased {
    /// When the client sent the request for the lease that the function started with. The store may
    /// have granted the lock at any later time. If the lock was handed over or re-entered, this
    /// request may have been a renewal.
    pub(crate) since: Timestamp,
    /// The random token that identifies this acquisition of the lock.
    pub(crate) token: String,
    /// Whether the watchdog renews the lease. It doesn't for `Unwatched` calls.
    pub(crate) is_renewed: bool,
    /// The lease deadlines that the function logged in its `believes` lines, as pairs of the log
    /// time and the deadline.
    pub(crate) deadlines: Vec<(Timestamp, Timestamp)>,
}

/// Returns each holder's lease, keyed by holder name. Holders that never logged a lease deadline
/// are omitted. This can happen if the lease expired before the function started.
pub(crate) fn leased(events: &[Event]) -> BTreeMap<&str, Leased> {
    // For each worker, track the holder names of its current function (one per key), and whether
    // that function has logged a lease deadline yet. Once it has, the next `grant` line must be the
    // start of a new function.
    let mut current: BTreeMap<&str, (Vec<&str>, bool)> = BTreeMap::new();
    let (mut leased, mut unwatched) = (BTreeMap::<&str, Leased>::new(), BTreeSet::new());
    for event in events {
        match &event.what {
            What::Call(what) if what.starts_with("Unwatched ") => {
                unwatched.insert(&*event.who);
            }
            What::Call(_) => drop(unwatched.remove(&*event.who)),
            What::Grant { holder, .. } => {
                let (holders, has_begun) = current.entry(&event.who).or_default();
                if std::mem::take(has_begun) {
                    holders.clear();
                }
                holders.push(holder);
            }
            What::Deadline { token, until } => {
                let Some((holders, has_begun)) = current.get_mut(&*event.who) else {
                    continue;
                };
                *has_begun = true;
                for holder in holders {
                    let leased = leased.entry(holder).or_insert_with(|| Leased {
                        since: since(*until),
                        token: token.clone(),
                        is_renewed: !unwatched.contains(&*event.who),
                        deadlines: Vec::new(),
                    });
                    leased.deadlines.push((event.at, *until));
                }
            }
            What::Done(_) => drop(current.remove(&*event.who)),
            _ => {}
        }
    }
    leased
}

/// Works out when a lease was requested from its deadline, `until`.
pub(crate) fn since(until: Timestamp) -> Timestamp {
    // distlock shortens each lease by 1% of the ttl plus 2 ms, to allow for clock drift.
    let drift = ttl() / 100 + Duration::from_millis(2);
    until.saturating_sub(ttl().saturating_sub(drift))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_events_are_sorted_by_timestamp() {
        let events = read(
            "5 0.1 done ok\n1 0.1 call exclusive x:1\n3 0.1 grant x:1 17\n4 0.1 grant x:2 -\n",
        );
        let what: Vec<_> = events.into_iter().map(|event| event.what).collect();
        let grant = |holder: &str, fence| What::Grant {
            holder: holder.to_owned(),
            fence,
        };
        assert_eq!(
            what,
            [
                What::Call("exclusive x:1".to_owned()),
                grant("x:1", Some(17)),
                grant("x:2", None),
                What::Done("ok".to_owned())
            ]
        );
    }

    #[test]
    fn the_request_time_of_a_lock_is_derived_from_its_first_lease_deadline() {
        let events = read(
            "900000000 0.1 grant a 1\n900000000 0.1 grant b 1\n900000001 0.1 believes t 1600000000\n900000002 0.1 believes t 1900000000\n",
        );
        let at = Timestamp::from_nanos;
        let lease = Leased {
            since: at(810_000_000),
            token: "t".to_owned(),
            is_renewed: true,
            deadlines: vec![
                (at(900_000_001), at(1_600_000_000)),
                (at(900_000_002), at(1_900_000_000)),
            ],
        };
        assert_eq!(
            leased(&events),
            BTreeMap::from([("a", lease.clone()), ("b", lease)])
        );
    }

    #[test]
    fn a_nested_call_has_its_own_lease_record() {
        let events = read(
            "1 0.1 grant a 1\n2 0.1 believes t 900000000\n3 0.1 grant b 1\n4 0.1 believes t 900000000\n",
        );
        let begins = |holder| {
            leased(&events)[holder]
                .deadlines
                .iter()
                .map(|(at, _)| at.as_nanos())
                .collect::<Vec<_>>()
        };
        assert_eq!((begins("a"), begins("b")), (vec![2], vec![4]));
    }

    #[test]
    #[should_panic(expected = "not a line of a journal: `1 - nonsense`")]
    fn a_malformed_line_panics() {
        read("1 - nonsense");
    }
}
