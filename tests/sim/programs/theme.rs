//! Chooses which features and functions a seed's program favours.
//!
//! Most seeds use a random half of the features. Some faults need five or six particular steps in a
//! row, which that almost never produces. The other seeds therefore concentrate on one theme.

use super::functions::Row;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Feature {
    Nesting,
    Joins,
    Timeouts,
    FinishOnDrop,
    Spawns,
    Moves,
    Closures,
    Guards,
    Tickets,
    Operator,
    Shutdowns,
    Failures,
    Faults,
    Crowds,
    LongWork,
    Parameters,
    Interruptions,
    /// A call for the same key that immediately follows another.
    Sequels,
    /// A `recover` that hangs, panics or makes a call.
    Lookups,
    Managers,
}

pub(super) enum Theme {
    /// Any function, and the features whose bits are set.
    Random(u64),
    /// Readers and writers that are nested in each other.
    NestedModes,
    /// Attempts that outlive the function that started them.
    MovedAttempts,
    /// Keys in doubt, for which operators and `recover` give different answers.
    Doubts,
    /// Keys in doubt, whose lookups compete for one limit.
    Limits,
    /// Calls with several keys that queue for one of them. The bits select features, as in `Random`.
    HotKey(u64),
    /// Handlers in `finish_on_drop` whose clients leave. The bits select further features.
    HangUps(u64),
}

/// The seeds below this one never have the theme `HotKey`. A separate search covers that theme, and
/// another covers `HangUps`.
pub(super) const FIXED_SEEDS: u64 = 5_000;

impl Theme {
    pub(super) fn of(seed: u64) -> Theme {
        match seed % 12 {
            1 => Theme::Limits,
            4 => Theme::NestedModes,
            7 => Theme::MovedAttempts,
            9 if seed >= FIXED_SEEDS => Theme::hot_key(seed),
            11 => Theme::Doubts,
            _ => Theme::Random(random_bits(seed)),
        }
    }

    pub(super) fn hot_key(seed: u64) -> Theme {
        let always = 1 << Feature::Nesting as u32 | 1 << Feature::Guards as u32;
        Theme::HotKey(random_bits(seed) | always)
    }

    pub(super) fn hang_ups(seed: u64) -> Theme {
        Theme::HangUps(random_bits(seed))
    }

    /// Returns the factor for the weights of `feature`, which is zero if the program doesn't use it.
    pub(super) fn factor(&self, feature: Feature) -> u32 {
        use Feature::{
            Crowds, Failures, Joins, LongWork, Lookups, Moves, Nesting, Operator, Parameters,
        };

        match (self, feature) {
            (Theme::NestedModes, Joins)
            | (Theme::MovedAttempts, Moves)
            | (Theme::HangUps(_), Feature::Timeouts) => 6,
            (Theme::Random(bits) | Theme::HotKey(bits) | Theme::HangUps(bits), _) => {
                u32::from(bits >> feature as u32 & 1 == 1)
            }
            (Theme::MovedAttempts, LongWork)
            | (Theme::Doubts, Failures)
            | (Theme::Limits, Failures | Lookups | Parameters) => 3,
            (Theme::NestedModes, Nesting)
            | (Theme::Doubts, Operator | Crowds)
            | (Theme::Limits, Crowds) => 1,
            _ => 0,
        }
    }

    /// Returns whether `row` can be the program's function at `index`. A function can only call
    /// those before it.
    pub(super) fn accepts(&self, index: usize, row: &Row) -> bool {
        let top = &row.attributes[0];
        let is_simple = row.attributes.len() == 1 && !row.is_blocking();
        let is_plain = ["once", "idempotent", "permits", "min_hold"];
        let is_plain = is_simple && !is_plain.into_iter().any(|word| top.has(word));

        match self {
            Theme::Random(_) | Theme::HotKey(_) | Theme::HangUps(_) => true,
            Theme::NestedModes if index == 1 => is_plain && top.has("mode=read"),
            Theme::NestedModes => is_plain && top.has("keys") && !top.has("mode=read"),
            Theme::MovedAttempts if index == 0 => is_simple && top.has("recover"),
            Theme::MovedAttempts => is_plain,
            Theme::Doubts => is_simple && top.has("recover") && top.has("idempotent"),
            Theme::Limits if index < 2 => is_simple && top.has("permits"),
            Theme::Limits => {
                let is_limited = row.attributes.last().is_some_and(|it| it.has("permits"));
                is_limited && row.attributes.iter().any(|it| it.has("recover"))
            }
        }
    }
}

/// Uses its own random stream, so that the bits don't depend on the program's choices.
fn random_bits(seed: u64) -> u64 {
    fastrand::Rng::with_seed(!seed).u64(..)
}
