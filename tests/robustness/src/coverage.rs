//! Checks that a run exercised enough scenarios for a pass to be meaningful.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use harness::holders::Kind;

use crate::client::calls::{
    CHARGING, Call, EXCLUSIVE, PAYING, PERMITS, PERMITTED, POSTING, READERS_AND_WRITERS, TICKETED,
};
use crate::client::job::JOB;
use crate::history::{Event, Hold, What, leased};
use crate::settings::Topology;
use crate::timestamp::Timestamp;

/// How often each required case occurred.
#[derive(Debug)]
pub(crate) struct Coverage(BTreeMap<String, usize>);

/// The calls grouped by lock type, with a threshold for each group. Once a group has acquired that
/// many locks in total, every call in the group must have acquired a lock at least once.
const KINDS: [(&[Call], usize); 7] = [
    (&EXCLUSIVE, 200),
    (&READERS_AND_WRITERS, 100),
    (&PERMITTED, 100),
    (&PAYING, 100),
    (&CHARGING, 100),
    (&POSTING, 0),
    (&TICKETED, 20),
];
/// The cases that every run must cover.
const ALWAYS: [&str; 3] = [
    "counted under a lock alone",
    "dropped before a grant",
    "granted Blocking",
];
const ALWAYS_WHERE_SHARED: [&str; 2] = ["all permits given", "a reader beside a reader"];
const ALWAYS_WITH_RESULTS: [&str; 3] = [
    "a response replayed",
    "a due time finished",
    "an outcome of a job saved",
];

/// Rare cases, which are only required in runs with enough activity. Each entry contains the case's
/// name, the index of a group in [`KINDS`], and the number of locks that the group must acquire
/// before the case is required.
const RARE: [(&str, usize, usize); 9] = [
    ("stopped after `max_hold`", 0, 200),
    ("passed on within a process", 0, 600),
    ("a writer waits beside two readers", 1, 200),
    ("refused a permit at the limit", 2, 200),
    ("five receipts for one order", 3, 200),
    ("refused in doubt", 4, 200),
    ("an effect recovered", 4, 400),
    ("run again after `settle`", 4, 600),
    ("refused a spent ticket", 6, 20),
];

/// The call that a worker is currently making.
struct Current<'a> {
    name: &'a str,
    key: &'a str,
    grants: usize,
    has_asked: bool,
}

impl Coverage {
    pub(crate) fn of(events: &[Event], holds: &[Hold], topology: Topology) -> Coverage {
        let only_exclusive = topology.has_only_exclusive_locks();
        let is_called = |calls: &[Call]| {
            if calls == READERS_AND_WRITERS || calls == PERMITTED {
                !only_exclusive
            } else if calls == TICKETED {
                topology.has_tickets()
            } else {
                calls == EXCLUSIVE || topology.has_results()
            }
        };
        let grants = KINDS
            .iter()
            .filter(|(calls, _)| is_called(calls))
            .flat_map(|(calls, _)| names(calls));
        let of_shared = ALWAYS_WHERE_SHARED.iter().filter(|_| !only_exclusive);
        let of_results = ALWAYS_WITH_RESULTS
            .iter()
            .filter(|_| topology.has_results());
        let rare = RARE
            .iter()
            .filter(|(_, kind, _)| is_called(KINDS[*kind].0))
            .map(|(what, ..)| what);
        let others = ALWAYS
            .iter()
            .chain(rare)
            .chain(of_shared)
            .chain(of_results)
            .map(|what| (*what).to_owned());
        let mut seen = Coverage(grants.chain(others).map(|what| (what, 0)).collect());
        seen.calls(events, holds);
        seen.holds(events, holds);
        seen
    }

    /// Returns the required cases that never occurred.
    pub(crate) fn missing(&self) -> Vec<&str> {
        self.0
            .iter()
            .filter(|(what, count)| **count == 0 && self.is_required(what))
            .map(|(what, _)| &**what)
            .collect()
    }

    fn is_required(&self, what: &str) -> bool {
        if ALWAYS.contains(&what) {
            return true;
        }
        let rare = RARE
            .iter()
            .find(|(rare, ..)| *rare == what)
            .map(|(_, kind, minimum)| (names(KINDS[*kind].0), *minimum));
        let mut of_kinds = KINDS
            .iter()
            .map(|(calls, minimum)| (names(calls), *minimum));
        let of_what = rare.or_else(|| of_kinds.find(|(names, _)| names.contains(what)));
        of_what.is_none_or(|(names, minimum)| {
            names
                .iter()
                .filter_map(|name| self.0.get(name))
                .sum::<usize>()
                >= minimum
        })
    }

    fn count(&mut self, what: &str) {
        *self.0.entry(what.to_owned()).or_default() += 1;
    }

    fn calls(&mut self, events: &[Event], holds: &[Hold]) {
        let mut current: BTreeMap<&str, Current<'_>> = BTreeMap::new();
        let mut receipts: BTreeMap<&str, usize> = BTreeMap::new();
        for event in events {
            match &event.what {
                What::Call(what) => {
                    let (name, key) = what.split_once(' ').unwrap_or((what, ""));
                    if name.starts_with("Write")
                        && held(holds, &format!("rw:{key}"), Kind::Reader, event.at) >= 2
                    {
                        self.count("a writer waits beside two readers");
                    }
                    current.insert(
                        &event.who,
                        Current {
                            name,
                            key,
                            grants: 0,
                            has_asked: false,
                        },
                    );
                }
                What::Grant { .. } => {
                    let Some(call) = current.get_mut(&*event.who) else {
                        continue;
                    };
                    call.grants += 1;
                    if call.has_asked {
                        self.count("run again after `settle`");
                    }
                    if call.grants == needed(call.name) {
                        self.count(&granted(call.name));
                    }
                }
                What::Asked(is_found) => {
                    let Some(call) = current.get_mut(&*event.who) else {
                        continue;
                    };
                    call.has_asked = true;
                    if *is_found {
                        self.count("an effect recovered");
                    }
                }
                What::Replayed => self.count("a response replayed"),
                What::Finished(_) => self.count("a due time finished"),
                What::Saved { key, .. } if key.starts_with(JOB) => {
                    self.count("an outcome of a job saved");
                }
                What::Counted(_) => self.count("counted under a lock alone"),
                What::Got { key, .. } => {
                    let receipts = receipts.entry(key).or_default();
                    *receipts += 1;
                    if *receipts == 5 {
                        self.count("five receipts for one order");
                    }
                }
                What::Done(how) => {
                    let Some(call) = current.remove(&*event.who) else {
                        continue;
                    };
                    self.end(&call, how, holds, event.at);
                }
                _ => {}
            }
        }
    }

    fn end(&mut self, call: &Current<'_>, how: &str, holds: &[Hold], at: Timestamp) {
        let permits = PERMITS as usize;
        match how {
            "lost HeldTooLong" => self.count("stopped after `max_hold`"),
            "doubt" => self.count("refused in doubt"),
            "spent" => self.count("refused a spent ticket"),
            "dropped" if call.grants == 0 => self.count("dropped before a grant"),
            "busy" if call.name.starts_with("Permit") => {
                let given = held(
                    holds,
                    &format!("p:{}", call.key),
                    Kind::Permits(permits),
                    at,
                );
                if given >= permits {
                    self.count("refused a permit at the limit");
                }
            }
            _ => {}
        }
    }

    fn holds(&mut self, events: &[Event], holds: &[Hold]) {
        let permits = PERMITS as usize;
        let leased = leased(events);
        let mut at_once: BTreeMap<&str, Vec<&Hold>> = BTreeMap::new();
        let mut last: BTreeMap<(&str, &str), &Hold> = BTreeMap::new();
        for hold in holds {
            let together = at_once.entry(&hold.key).or_default();
            together.retain(|before| hold.from <= before.to);
            together.push(hold);
            match hold.kind {
                Kind::Permits(_) if together.len() == permits => self.count("all permits given"),
                Kind::Reader if together.len() > 1 => self.count("a reader beside a reader"),
                _ => {}
            }
            let before = last.insert((client(hold), &hold.key), hold);
            if let (Some(before), Some(leased)) = (before, leased.get(&*hold.token)) {
                // If this holder's lease was requested before the previous holder even started, the
                // two share a lease, which means that the lock was handed over within the process.
                if worker(before) != worker(hold)
                    && before.to <= hold.from
                    && leased.since <= before.from
                {
                    self.count("passed on within a process");
                }
            }
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = self
            .0
            .iter()
            .map(|(what, count)| format!("{what} {count}"))
            .collect();
        f.write_str(&counts.join(", "))
    }
}

fn granted(call: &str) -> String {
    format!("granted {call}")
}

/// Returns the names of the coverage counters for these calls, without duplicates.
fn names(calls: &[Call]) -> BTreeSet<String> {
    calls
        .iter()
        .map(|call| granted(&format!("{call:?}")))
        .collect()
}

/// Returns how many `grant` lines a call must log before it counts as covered. Nested calls need
/// three, to show that the inner calls also ran.
fn needed(call: &str) -> usize {
    let with_inner = [
        Call::Nested,
        Call::Siblings,
        Call::WriteNested,
        Call::PermitNested,
    ]
    .map(|call| format!("{call:?}"));
    if with_inner.iter().any(|name| name == call) {
        3
    } else {
        1
    }
}

/// Counts how many holders of the given kind held `key` at time `at`.
fn held(holds: &[Hold], key: &str, kind: Kind, at: Timestamp) -> usize {
    holds
        .iter()
        .filter(|hold| hold.kind == kind && hold.key == key && (hold.from..=hold.to).contains(&at))
        .count()
}

fn worker(hold: &Hold) -> &str {
    hold.token.split('/').next().unwrap_or_default()
}

fn client(hold: &Hold) -> &str {
    hold.token.split('.').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{holds, read};

    fn seen(what: &str, journal: &str, log: &str) -> usize {
        Coverage::of(&read(journal), &holds(log), Topology::Single).0[what]
    }

    #[test]
    fn coverage_requires_every_kind_of_call_once_enough_locks_have_been_acquired() {
        let missing = |calls: usize, topology| {
            let calls = "1 0.1 call Tried 1\n1 0.1 grant a 1\n1 0.1 done ok\n".repeat(calls);
            let coverage = Coverage::of(&read(&calls), &[], topology);
            coverage
                .missing()
                .into_iter()
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            [
                missing(1, Topology::Single).len(),
                missing(1, Topology::Redlock).len()
            ],
            [9, 3]
        );
        let minimum = missing(KINDS[0].1, Topology::Single);
        assert!(
            minimum.contains(&"granted Guarded".to_owned())
                && !minimum.contains(&"granted ReadTried".to_owned())
        );
    }

    #[test]
    fn a_run_must_cover_jobs_http_requests_and_blocking_calls() {
        for (what, journal) in [
            (
                "granted Blocking",
                "1 0.1 call Blocking 1\n2 0.1 grant a 1\n",
            ),
            ("granted Posted", "1 0.8 call Posted 1\n2 0.8 grant a -\n"),
            ("a response replayed", "1 0.8 replayed\n"),
            ("a due time finished", "1 0.job finished job:0@7\n"),
            ("an outcome of a job saved", "1 0 saved job:0@7 t\n"),
        ] {
            let is_missing = |journal| {
                Coverage::of(&read(journal), &[], Topology::Single)
                    .missing()
                    .contains(&what)
            };
            assert!(is_missing("") && !is_missing(journal), "{what}");
        }
    }

    /// Also checks that at-most-once calls are part of the required coverage.
    #[test]
    fn a_kubernetes_run_must_cover_idempotent_calls_but_not_shared_locks() {
        let Coverage(counts) = Coverage::of(&[], &[], Topology::Kubernetes);
        for what in ["granted Paid", "granted Charged", "refused in doubt"] {
            assert!(counts.contains_key(what), "{what}");
        }
        assert!(!counts.contains_key("granted ReadTried"));
    }

    #[test]
    fn a_nested_call_counts_as_covered_once_the_outer_function_continues() {
        let journal = "1 0.1 call Nested 1\n2 0.1 grant a 1\n3 0.1 grant b 1\n";
        assert_eq!(seen("granted Nested", journal, ""), 0);
        assert_eq!(
            seen("granted Nested", &format!("{journal}4 0.1 grant c 1\n"), ""),
            1
        );
    }

    #[test]
    fn a_busy_error_counts_as_hitting_the_semaphore_limit_only_if_all_permits_are_taken() {
        let journal = "1 0.1 call PermitTried 0\n20 0.1 done busy\n";
        let two = "10 start a p3 p:0\n10 start b p3 p:0\n30 step a p3 p:0\n30 step b p3 p:0\n";
        let three = format!("{two}11 start c p3 p:0\n30 step c p3 p:0\n");
        let both = |log| {
            (
                seen("all permits given", journal, log),
                seen("refused a permit at the limit", journal, log),
            )
        };
        assert_eq!((both(two), both(&three)), ((0, 0), (1, 1)));
    }

    #[test]
    fn writer_contention_counts_as_covered_only_if_two_readers_hold_the_lock() {
        let log = "10 start a r rw:0\n12 start b r rw:0\n30 step a r rw:0\n30 step b r rw:0\n";
        let waiting = |at| {
            seen(
                "a writer waits beside two readers",
                &format!("{at} 0.1 call WriteTried 0\n"),
                log,
            )
        };
        assert_eq!((waiting(11), waiting(13)), (0, 1));
        assert_eq!(seen("a reader beside a reader", "", log), 1);
    }

    /// A lock that is handed over within a process keeps its lease, so the lease's request time is
    /// earlier than the start of the previous holder.
    #[test]
    fn a_lock_counts_as_handed_over_if_its_lease_predates_the_previous_holder() {
        let log =
            "900000000 start 0.1/a x k\n900000010 step 0.1/a x k\n900000020 start 0.2/b x k\n";
        let journal = |asked| {
            format!(
                "900000020 0.2 grant 0.2/b 1\n900000021 0.2 believes t {}\n",
                asked + 790_000_000
            )
        };
        let passed_on = |asked| seen("passed on within a process", &journal(asked), log);
        assert_eq!((passed_on(899_999_999), passed_on(900_000_015)), (1, 0));
    }
}
