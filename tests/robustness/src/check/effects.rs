//! Checks that at-most-once calls have at most one side effect for each key.
//!
//! The check reads the journal's `effect`, `paused` and `lost` lines. The calls simulate card
//! charges, and the even-numbered charges use `recover`.
//!
//! # Rule
//!
//! Each key has at most one `effect` line in the journal, except in the cases below. If a key has
//! more than two such lines, every pair of them must be covered by one of these cases.
//!
//! # Tolerated cases
//!
//! Before an at-most-once call runs its function, it writes an in-progress marker to the store,
//! which should stop later attempts. The cases below describe when a second attempt is allowed to
//! run anyway. A data loss only counts if it happened between the start of the first call and the
//! start of the second attempt's function.
//!
//! - **The store may have lost the marker or the result** (`Loss::forgets_result`). A successful
//!   call deletes its marker, so a lost result leaves no trace of the call. A failover or a restart
//!   from a snapshot only counts if the marker was written too recently to have been replicated or
//!   included in the snapshot. If such a fault loses only the result, it also brings back the
//!   deleted marker, so the key must end up in doubt instead of being charged again.
//! - With `recover`: **the first effect happened during the replication lag before a failover.**
//!   The first attempt may then still have held its lock on the old primary while the `settle`
//!   period elapsed on the new primary.
//! - With `recover`: **a clock jump made the marker look older than `settle`**, so `recover` looked
//!   for the first effect too early. The jump must have begun before the first effect was visible.
//! - With `recover`: **the first client was paused right before its effect**, and stayed paused
//!   until its lease had expired and the `settle` period had elapsed. The second attempt's function
//!   must have started after the end of that period.
//!
//! Even in these cases, a run only passes if the fraction of keys with a repeated effect stays
//! within a limit.
//!
//! # Blind spots
//!
//! The check doesn't see a function that runs twice with only one effect, or a call that reports a
//! success without any effect.

use std::collections::{BTreeMap, BTreeSet};

use super::{Promise, Violation};
use crate::client::charging::{FINISHER, LAG, has_recover};
use crate::history::{Event, What};
use crate::loss::{FAILOVER, Failed, Loss};
use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// The results of the check, other than its violations.
#[derive(Default)]
pub(crate) struct Effects {
    /// The number of keys that had an effect.
    pub(crate) keys: usize,
    /// The keys whose side effect was repeated for an accepted reason, grouped by that reason.
    pub(crate) excused: BTreeMap<String, BTreeSet<String>>,
    /// The number of keys whose side effect the clients repeated for an accepted reason, followed
    /// by the total number of keys that the clients charged.
    ///
    /// Both numbers exclude the cleanup calls that complete all charges at the end of a test run.
    /// Those calls repeat every charge that uses `recover` if the store has lost its record, so a
    /// single `FLUSHALL` late in the run would make them repeat half of all charges.
    pub(crate) repeated: (usize, usize),
    /// The number of keys that were charged so close to a failover that they were exempt from the
    /// check, even if the charge wasn't repeated. Excludes the cleanup calls at the end of a run.
    pub(crate) within_lag: usize,
}

impl Effects {
    /// Returns whether the clients have repeated more than this share of their charges.
    pub(crate) fn is_above(&self, share: f64) -> bool {
        let (repeated, charged) = self.repeated;
        #[allow(clippy::cast_precision_loss, reason = "some thousands")]
        let of_charges = repeated as f64 / charged.max(1) as f64;
        of_charges > share
    }
}

/// The side effect of one attempt.
struct Effect<'a> {
    who: &'a str,
    /// When the at-most-once call started (`since`), and when its function started (`marked`). The
    /// store confirmed the call's in-progress marker between these two times.
    since: Timestamp,
    marked: Timestamp,
    at: Timestamp,
    /// When this side effect is guaranteed to be visible to `recover`. This is normally [`LAG`]
    /// after the effect. If the client was paused, it is the end of the pause.
    visible: Timestamp,
    /// The lease's deadline plus `settle`, if the client was paused beyond that time.
    overdue: Option<Timestamp>,
}

/// Checks each pair of effects of a key. Returns the counts and the violations.
pub(super) fn check(events: &[Event], failed: &Failed) -> (Effects, Vec<Violation>) {
    let (mut found, mut violations) = (Effects::default(), Vec::new());
    let begin = events.first().map_or(Timestamp::ZERO, |event| event.at);
    for (key, effects) in effects(events) {
        found.keys += 1;
        let of_clients = || effects.iter().filter(|effect| effect.who != FINISHER);
        found.repeated.1 += usize::from(of_clients().count() > 0);
        let is_within_lag = |effect: &Effect<'_>| {
            let mut losses = failed.losses_between(key, effect.since, Timestamp::MAX);
            losses.any(|loss| loss.why.starts_with(FAILOVER) && undoes(loss, key, effect))
        };
        found.within_lag += usize::from(of_clients().any(is_within_lag));
        for (index, later) in effects.iter().enumerate() {
            for earlier in &effects[..index] {
                // Try both orders, because the attempt with the later side effect may have written
                // its in-progress marker first.
                let excuse = |one, other| excuse(key, one, other, failed, begin);
                if let Some(excuse) = excuse(earlier, later).or_else(|| excuse(later, earlier)) {
                    found
                        .excused
                        .entry(excuse)
                        .or_default()
                        .insert(key.to_owned());
                } else {
                    let what = format!(
                        "{} and {} have both had an effect for `{key}`",
                        earlier.who, later.who
                    );
                    violations.push(Violation {
                        promise: Promise::Effects,
                        what,
                        key: key.to_owned(),
                        at: later.at,
                    });
                }
            }
        }
        let is_excused = violations.last().is_none_or(|last| last.key != key);
        found.repeated.0 += usize::from(is_excused && of_clients().count() > 1);
    }
    (found, violations)
}

/// Returns the effects of each key, in chronological order.
fn effects(events: &[Event]) -> BTreeMap<&str, Vec<Effect<'_>>> {
    let pause = |event: &Event| match event.what {
        What::Paused { effect, settled } => {
            Some(((event.who.clone(), effect), (settled, event.at)))
        }
        _ => None,
    };
    let pauses: BTreeMap<_, _> = events.iter().filter_map(pause).collect();
    let mut all: BTreeMap<&str, Vec<Effect<'_>>> = BTreeMap::new();
    for Event { at, who, what } in events {
        let What::Effect { key, since, marked } = what else {
            continue;
        };
        let pause = pauses.get(&(who.clone(), *at));
        let visible = pause.map_or(*at + scaled(LAG), |(_, end)| *end);
        let overdue = pause.map(|(settled, _)| *settled);
        all.entry(key).or_default().push(Effect {
            who,
            since: *since,
            marked: *marked,
            at: *at,
            visible,
            overdue,
        });
    }
    all
}

/// Returns the reason, if any, why attempt `other` was allowed to run despite the in-progress
/// marker of attempt `one`. Times in the returned message are in milliseconds since `begin`.
fn excuse(
    key: &str,
    one: &Effect<'_>,
    other: &Effect<'_>,
    failed: &Failed,
    begin: Timestamp,
) -> Option<String> {
    let millis = |at: Timestamp| at.saturating_duration_since(begin).as_millis();
    let describe = |loss: &Loss| format!("{} at {} ms", loss.why, millis(loss.from));
    let mut losses = failed.losses_between(key, one.since, other.marked);
    if let Some(loss) = losses.find(|loss| undoes(loss, key, one)) {
        return Some(describe(loss));
    }
    let is_paused = recovers(key) && one.overdue.is_some_and(|settled| settled <= other.marked);
    is_paused.then(|| {
        format!(
            "pause of {} beyond `settle` at {} ms",
            one.who,
            millis(one.at)
        )
    })
}

/// Returns whether `loss` may let another attempt repeat `effect`.
fn undoes(loss: &Loss, key: &str, effect: &Effect<'_>) -> bool {
    let is_split = loss.why == FAILOVER && loss.from < effect.at;
    let is_aged = loss.is_step() && loss.from <= effect.visible;
    loss.forgets_result(effect.marked) || recovers(key) && (is_split || is_aged)
}

fn recovers(key: &str) -> bool {
    let number = key.strip_prefix("charge:");
    number.is_some_and(|number| number.parse().is_ok_and(has_recover))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;
    use crate::loss::{CONFIRMED_FAILOVER, SAVED, STEP};

    const MILLI: u64 = 1_000_000;

    /// Returns the journal line for an effect at `at` ms. The function began 10 ms earlier, and the
    /// call 20 ms earlier.
    fn effect(who: &str, number: u32, at: u64) -> String {
        format!(
            "{} {who} effect charge:{number} {} {}\n",
            at * MILLI,
            (at - 20) * MILLI,
            (at - 10) * MILLI
        )
    }

    fn loss(why: &str, at: u64) -> String {
        let at = at * MILLI;
        format!("{at} - lost {at} {at} {at} * {why}\n")
    }

    /// Returns whether the check finds a violation if one key has side effects at 100 ms and at
    /// 2 s. The first result is for a call without `recover`, and the second for a call with it.
    fn is_wrong(more: &str) -> [bool; 2] {
        [1, 2].map(|number| {
            let events = read(
                &[
                    &effect("1.7", number, 100),
                    &effect("2.7", number, 2_000),
                    more,
                ]
                .concat(),
            );
            let (found, violations) = check(&events, &Failed::of(&events));
            assert_eq!(
                found.excused.len() + violations.len(),
                1,
                "a repeat is wrong, or is counted"
            );
            !violations.is_empty()
        })
    }

    #[test]
    fn a_duplicate_side_effect_is_a_violation() {
        assert_eq!(is_wrong(""), [true, true]);
        let events = read(&[effect("1.7", 1, 100), effect("1.7", 2, 200)].concat());
        assert_eq!(check(&events, &Failed::default()).1, []);
    }

    #[test]
    fn data_loss_between_two_attempts_explains_a_duplicate_side_effect() {
        assert_eq!(is_wrong(&loss("flush", 1_000)), [false, false]);
        assert_eq!(is_wrong(&loss("flush", 70)), [true, true]);
        assert_eq!(is_wrong(&loss("flush", 1_995)), [true, true]);
        assert_eq!(is_wrong(&loss(CONFIRMED_FAILOVER, 200)), [true, true]);
        assert_eq!(is_wrong(&loss(SAVED, 85)), [false, false]);
    }

    /// The duplicate is only tolerated if the clock jumps before `recover` can see the first
    /// effect.
    #[test]
    fn a_clock_jump_can_make_recover_miss_a_recent_side_effect() {
        assert_eq!(is_wrong(&loss(STEP, 200)), [true, false]);
        assert_eq!(is_wrong(&loss(STEP, 500)), [true, true]);
    }

    /// The snapshot was taken after the call wrote its in-progress marker. Renewals don't rewrite
    /// that marker, so the snapshot contains everything that the next holder needs.
    #[test]
    fn a_duplicate_side_effect_after_a_restart_from_a_recent_snapshot_is_a_violation() {
        assert_eq!(is_wrong(&loss(SAVED, 200)), [true, true]);
    }

    /// A duplicate is only tolerated if the first attempt hadn't been fully replicated when the
    /// primary failed. That attempt's in-progress marker is confirmed at 90 ms, its side effect
    /// happens at 100 ms, and the failover completes at 1.5 s.
    #[test]
    fn a_failover_may_duplicate_a_side_effect_only_if_the_first_attempt_was_not_replicated() {
        let after = |replicated: u64, why: &str| {
            let (from, to) = (replicated * MILLI, 1_500 * MILLI);
            is_wrong(&format!("{from} - lost {from} {to} {to} * {why}\n"))
        };
        assert_eq!(after(85, FAILOVER), [false, false]);
        assert_eq!(after(95, FAILOVER), [true, false]);
        assert_eq!(after(105, FAILOVER), [true, true]);
        assert_eq!(after(95, SAVED), [true, true]);
        assert_eq!(after(105, "failover with an unknown lag"), [false, false]);
    }

    #[test]
    fn the_duplicate_rate_counts_only_side_effects_caused_by_clients() {
        let journal = [
            effect("1.7", 1, 100),
            effect("1.7", 2, 150),
            loss("flush", 200),
            effect("2.7", 1, 300),
            effect(FINISHER, 2, 400),
            effect(FINISHER, 4, 400),
        ];
        let events = read(&journal.concat());
        let (found, _) = check(&events, &Failed::of(&events));
        assert_eq!(found.repeated, (1, 2));
    }

    /// The duplicate is only tolerated for calls that use `recover`.
    #[test]
    fn a_client_paused_past_the_settle_time_may_cause_a_duplicate_side_effect() {
        let paused = |who: &str, settled: u64| {
            format!(
                "{} {who} paused {} {}\n",
                3_000 * MILLI,
                100 * MILLI,
                settled * MILLI
            )
        };
        assert_eq!(is_wrong(&paused("1.7", 1_200)), [true, false]);
        assert_eq!(is_wrong(&paused("1.7", 2_500)), [true, true]);
        assert_eq!(is_wrong(&paused("1.8", 1_200)), [true, true]);
    }

    #[test]
    fn one_data_loss_explains_only_one_duplicate_side_effect() {
        let events = read(
            &[
                effect("1.7", 1, 100),
                loss("flush", 200),
                effect("2.7", 1, 300),
                effect("3.7", 1, 400),
            ]
            .concat(),
        );
        assert_eq!(check(&events, &Failed::of(&events)).1.len(), 1);
    }
}
