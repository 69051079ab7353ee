//! Explores every state that any sequence of events can reach, including orders that no call produces.
//!
//! Along with each state, the tests track facts about what has happened. The invariants are stated
//! in terms of those facts.

use std::collections::{BTreeSet, HashSet};
use std::sync::LazyLock;

use super::*;
use crate::store::CLEARED_MARK;

const SETTLE: Duration = Duration::from_secs(30);

const OWN: &str = "first";
const EARLIER: &str = r#"{"ttl":60000,"state":"running","write":0}"#;
const REWRITTEN: &str = r#"{"ttl":60000,"state":"running","write":1}"#;
const CHECKED: &str = r#"{"ttl":0,"state":"ended","checked":1000}"#;
const UNIQUE_TOMBSTONE: &str =
    r#"{"mark":1,"ttl":0,"state":"ended","checked":1000,"cleared":true}"#;

/// The age, in milliseconds, at which both the horizon of `EARLIER` and `SETTLE` have passed.
const SETTLED: u64 = 90_000;

const HORIZON: Horizon = Horizon {
    from: Time::FAR_FUTURE,
    length: Duration::from_secs(60),
};

/// What has happened to an attempt so far.
#[derive(Clone, Copy, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct Facts {
    is_sent: bool,
    is_confirmed: bool,
    is_unanswered: bool,
    /// Whether the attempt has sent a write that expects a tombstone.
    has_expected_tombstone: bool,
    starts: u8,
    may_have_effect: bool,
    has_returned: bool,
    has_result: bool,
    has_work_ended: bool,
    is_saved: bool,
    /// Whether a request has closed the mark, or the store has reported that it did.
    is_closed: bool,
    has_earlier: bool,
    /// The mark that `recover` is running for, if the lookup began after `settle` or the mark is
    /// checked.
    settled_lookup: Option<&'static str>,
    /// The value of `settled_lookup` for the latest lookup, if that lookup found nothing.
    without_effect: Option<&'static str>,
    /// Whether the attempt has found an earlier mark, and no justified write has followed.
    is_in_doubt: bool,
    /// Whether the state has allowed an unjustified write, or rejected a justified one.
    is_misjudged: bool,
}

type Event = fn(&mut State, &mut Facts);

/// The first `BEFORE_FUNCTION` events lead up to the function's start.
const BEFORE_FUNCTION: usize = 8;

const EVENTS: [(&str, Event); 20] = [
    ("recovery_started", |state, facts| {
        start_lookup(state, facts, EARLIER, SETTLED);
    }),
    ("found_nothing", |state, facts| {
        facts.without_effect = facts.settled_lookup.take().or(facts.without_effect);
        state.found_nothing();
    }),
    ("found_other_result", |state, facts| {
        facts.settled_lookup = None;
        state.found_other_result();
    }),
    ("begin_write", |state, facts| {
        write(state, facts, None, true);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(EARLIER), true);
    }),
    ("found_earlier", |state, facts| {
        note_earlier(state, facts);
        state.found_earlier(mark(EARLIER));
    }),
    ("mark_confirmed", |state, facts| {
        facts.is_confirmed |= facts.is_sent;
        state.mark_confirmed(OWN.to_owned(), HORIZON);
    }),
    ("start_body", |state, facts| {
        if state.start_body().is_some() {
            facts.starts = (facts.starts + 1).min(2);
            facts.may_have_effect = true;
        }
    }),
    ("mark_unanswered", |state, facts| {
        facts.is_unanswered = true;
        state.mark_unanswered();
    }),
    ("horizon_moved", |state, _| {
        state.horizon_moved("moved".to_owned(), HORIZON);
    }),
    ("had_no_effect", |state, facts| {
        // Only the running call can know that it had no effect, so ignore this claim once the call
        // is over.
        facts.may_have_effect &= facts.has_returned || facts.has_work_ended;
        state.had_no_effect();
    }),
    ("failed", |state, _| {
        state.failed(Some("declined".to_owned()));
    }),
    ("returned_result", |state, facts| {
        return_result(state, facts, Some(Time::FAR_FUTURE));
    }),
    ("returned_result", |state, facts| {
        return_result(state, facts, None);
    }),
    ("returned_no_result", |state, facts| {
        facts.settled_lookup = None;
        facts.has_returned |= facts.starts > 0;
        let _ = state.returned_no_result();
    }),
    ("work_ended", |state, facts| {
        facts.has_work_ended |= facts.starts > 0;
        let _ = state.work_ended("cancelled".to_owned());
    }),
    ("save_ended", |state, facts| {
        facts.is_saved |= facts.has_result;
        facts.is_closed |= facts.has_result;
        let _ = state.save_ended(SaveEnd::SavedAndUnmarked);
    }),
    ("save_ended", |state, facts| {
        facts.is_saved |= facts.has_result;
        let _ = state.save_ended(SaveEnd::Saved);
    }),
    ("save_ended", |state, _| {
        _ = state.save_ended(SaveEnd::Unknown);
    }),
    ("last_write_done", |state, facts| {
        facts.is_closed |= state.last_write().is_some();
        state.last_write_done();
    }),
];

/// The other lookups and stored values. They only matter until the function starts, so combining
/// them with the later events would only multiply the states.
const VARIANTS: [(&str, Event); 9] = [
    ("recovery_started", |state, facts| {
        start_lookup(state, facts, EARLIER, SETTLED - 1);
    }),
    ("recovery_started", |state, facts| {
        start_lookup(state, facts, CHECKED, 0);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(EARLIER), false);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(REWRITTEN), true);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(CHECKED), true);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(CHECKED), false);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(CLEARED_MARK), true);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(UNIQUE_TOMBSTONE), true);
    }),
    ("begin_write", |state, facts| {
        write(state, facts, Some(OWN), true);
    }),
];

fn mark(text: &str) -> StoredMark {
    StoredMark::parse(text.to_owned()).unwrap()
}

fn start_lookup(state: &mut State, facts: &mut Facts, text: &'static str, age: u64) {
    if matches!(state.phase, Phase::Unmarked) {
        facts.settled_lookup = (age >= SETTLED || text == CHECKED).then_some(text);
        facts.without_effect = None;
    }

    let earlier = DatedMark {
        mark: mark(text),
        age: Duration::from_millis(age),
        expires: None,
        is_dated_by_store: true,
    };
    state.recovery_started(Lookup::begin(&earlier, SETTLE));
}

fn write(state: &mut State, facts: &mut Facts, stored: Option<&str>, has_recover: bool) {
    facts.has_expected_tombstone |= matches!(stored, Some(CLEARED_MARK | UNIQUE_TOMBSTONE));

    let is_justified = match stored {
        None => !facts.has_earlier,
        Some(OWN | CLEARED_MARK | UNIQUE_TOMBSTONE) => true,
        Some(CHECKED) if !has_recover => true,
        Some(_) => stored == facts.without_effect,
    };
    if is_justified && is_at_gate(state) {
        facts.is_sent = true;
        facts.is_in_doubt = false;
    } else if !is_justified && stored.is_some() {
        note_earlier(state, facts);
    } else if !is_justified {
        facts.without_effect = None;
    }

    let next = state.begin_write(stored.map(str::to_owned), stored == Some(OWN), has_recover);
    facts.is_misjudged |= match next {
        NextWrite::OwnMark(old) => !is_justified || old.text() != stored,
        NextWrite::Restore(_) | NextWrite::Blocked(_) => is_justified,
    };
}

fn note_earlier(state: &State, facts: &mut Facts) {
    if is_at_gate(state) {
        facts.is_sent = false;
        facts.has_earlier = true;
        facts.is_in_doubt = true;
        facts.without_effect = None;
    }
}

/// The gate sends requests only until the mark is confirmed, and never while `recover` is running.
fn is_at_gate(state: &State) -> bool {
    matches!(state.phase, Phase::Unmarked | Phase::Marking)
}

fn return_result(state: &mut State, facts: &mut Facts, result_end: Option<Time>) {
    facts.settled_lookup = None;
    facts.has_result = true;
    facts.has_returned = true;
    let _ = state.returned_result(result_end);
}

/// A reachable state, and a shortest sequence of events that leads to it.
#[derive(Clone, Debug, Default)]
struct Reached {
    state: State,
    facts: Facts,
    path: Vec<&'static str>,
}

impl Reached {
    fn after(&self, (name, event): (&'static str, Event)) -> Reached {
        let mut next = self.clone();
        event(&mut next.state, &mut next.facts);
        next.path.push(name);
        next
    }

    fn phase(&self) -> String {
        let text = format!("{:?}", self.state.phase);
        text.chars().take_while(char::is_ascii_alphabetic).collect()
    }
}

static ALL_STATES: LazyLock<Vec<Reached>> = LazyLock::new(|| {
    let before_function = EVENTS.into_iter().take(BEFORE_FUNCTION).chain(VARIANTS);
    let mut states = explore(&before_function.collect::<Vec<_>>());
    states.extend(explore(&EVENTS));
    states
});

/// Applies every event to every known state, until no new states appear.
fn explore(events: &[(&'static str, Event)]) -> Vec<Reached> {
    let (mut states, mut seen) = (vec![Reached::default()], HashSet::new());
    let mut index = 0;
    while let Some(from) = states.get(index).cloned() {
        let successors = events.iter().map(|event| from.after(*event));
        let is_new = |next: &Reached| seen.insert(format!("{:?}", (&next.state, next.facts)));
        states.extend(successors.filter(is_new));
        index += 1;
    }
    states
}

/// Checks that `holds` is true in each state that `applies` selects, and that there is such a state.
#[track_caller]
fn check(applies: fn(&Reached) -> bool, holds: fn(&Reached) -> bool) {
    let states: Vec<_> = ALL_STATES.iter().filter(|it| applies(it)).collect();
    assert!(!states.is_empty(), "the rule applies to no state");

    let broken = states.iter().find(|reached| !holds(reached));
    assert!(broken.is_none(), "{broken:#?}");
}

#[test]
fn the_function_starts_once_and_only_with_a_confirmed_mark() {
    check(
        |it| it.facts.starts > 0,
        |it| it.facts.is_confirmed && it.facts.starts == 1,
    );
}

#[test]
fn a_mark_is_not_cleared_after_a_possible_effect() {
    check(
        |it| matches!(it.state.last_write(), Some(LastWrite::Clear { .. })),
        |it| !it.facts.may_have_effect,
    );
}

#[test]
fn a_mark_is_deleted_only_after_its_result_is_saved() {
    check(
        |it| matches!(it.state.last_write(), Some(LastWrite::Delete(_))),
        |it| it.facts.is_saved,
    );
}

#[test]
fn running_work_has_a_horizon_and_no_last_write() {
    check(
        |it| it.facts.may_have_effect && !it.facts.has_work_ended && !it.facts.has_result,
        |it| {
            let state = &it.state;
            let is_kept_alive = state.is_running() && state.horizon().is_some();
            is_kept_alive && state.blocks_release() && state.last_write().is_none()
        },
    );
}

#[test]
fn every_mark_is_eventually_closed_by_a_last_write() {
    check(
        |it| it.facts.is_sent && !it.facts.is_closed,
        |it| {
            let mut state = it.state.clone();
            let is_requested = if state.blocks_release() {
                let _ = state.work_ended(String::new());
                true
            } else {
                state.awaits_deletion() || state.save_ended(SaveEnd::Unknown)
            };
            is_requested && state.last_write().is_some()
        },
    );
}

#[test]
fn the_last_write_replaces_the_confirmed_text() {
    check(
        |it| {
            it.facts.is_confirmed && it.state.own_text.is_some() && it.state.last_write().is_some()
        },
        |it| match it.state.last_write() {
            Some(LastWrite::Clear { own_text, .. } | LastWrite::End { own_text, .. }) => {
                own_text == it.state.own_text
            }
            Some(LastWrite::Delete(deletion)) => deletion.known_text == it.state.own_text,
            None => false,
        },
    );
}

#[test]
fn moving_the_horizon_updates_the_state() {
    check(
        |it| it.state.horizon().is_some(),
        |it| {
            let (mut state, length) = (it.state.clone(), 2 * HORIZON.length);
            state.horizon_moved("later".to_owned(), Horizon { length, ..HORIZON });
            state.horizon().is_some_and(|moved| moved.length == length)
                && state.own_text().as_deref() == Some("later")
        },
    );
}

#[test]
fn a_start_after_an_earlier_mark_is_a_rerun() {
    check(
        |it| it.state.is_marked(),
        |it| (it.state.clone().start_body() == Some(Start::Rerun)) == it.facts.has_earlier,
    );
}

#[test]
fn a_rerun_needs_a_lookup_that_began_after_settle() {
    check(
        |it| it.facts.starts > 0 && it.facts.has_earlier,
        |it| !it.facts.is_in_doubt,
    );
}

#[test]
fn a_stored_value_is_replaced_exactly_when_the_key_is_not_in_doubt() {
    check(|_| true, |it| !it.facts.is_misjudged);
}

#[test]
fn an_unanswered_write_is_blocked_by_a_tombstone() {
    check(
        |it| it.facts.is_unanswered,
        |it| it.state.deletable_text().is_none() && it.state.deletion(None).tombstone.is_some(),
    );
}

/// Returns the tombstone that the attempt writes if its call is dropped now.
fn tombstone_after_drop(mut state: State) -> Option<Tombstone> {
    let _ = state.work_ended(String::new());
    match state.last_write() {
        Some(LastWrite::Clear { tombstone, .. }) => Some(tombstone),
        _ => None,
    }
}

#[test]
fn an_in_flight_write_expecting_a_tombstone_is_blocked_by_a_unique_one() {
    check(
        |it| it.facts.is_sent && !it.facts.is_confirmed && it.facts.has_expected_tombstone,
        |it| tombstone_after_drop(it.state.clone()) == Some(Tombstone::Unique),
    );
}

#[test]
fn a_timed_out_write_expecting_a_tombstone_is_blocked_by_a_unique_one() {
    check(
        |it| it.state.is_marked() && it.facts.has_expected_tombstone,
        |it| {
            let mut state = it.state.clone();
            state.mark_unanswered();
            state.deletion(None).tombstone == Some(Tombstone::Unique)
                && tombstone_after_drop(state) == Some(Tombstone::Unique)
        },
    );
}

#[test]
fn every_other_tombstone_is_plain() {
    check(
        |it| !it.facts.has_expected_tombstone || it.state.is_marked() && !it.facts.is_unanswered,
        |it| tombstone_after_drop(it.state.clone()) != Some(Tombstone::Unique),
    );
}

#[test]
fn a_tombstone_never_replaces_another_attempts_mark() {
    for stored in [EARLIER, REWRITTEN, CHECKED, "unreadable"] {
        assert!(!Tombstone::Plain.replaces(stored, false), "{stored}");
        assert!(!Tombstone::Unique.replaces(stored, false), "{stored}");
    }
}

#[test]
fn the_documentation_lists_every_transition() {
    let mut transitions = BTreeSet::new();
    for from in &*ALL_STATES {
        for event @ (name, _) in EVENTS {
            let (before, after) = (from.phase(), from.after(event).phase());
            if before != after {
                transitions.insert(format!("{name}: {before} to {after}"));
            }
        }
    }

    let mut documented = BTreeSet::new();
    for line in include_str!("../state.rs").lines() {
        let Some((left, targets)) = line.trim_start_matches("//! ").split_once("─▶") else {
            continue;
        };
        let mut words = left.split_whitespace();
        let Some(name) = words.next().filter(|word| word.contains('_')) else {
            continue;
        };

        for before in words {
            let targets = targets.split_whitespace();
            documented.extend(targets.map(|after| format!("{name}: {before} to {after}")));
        }
    }
    assert_eq!(transitions, documented);
}
