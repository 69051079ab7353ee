//! Finds the current time or a random value in a key.

use proc_macro2::{Delimiter, Ident, Spacing, Span, TokenStream, TokenTree};
use quote::ToTokens;

use super::{Subject, Violation};
use crate::check::key::Keys;
use crate::syntax::mentions::flat;
use crate::syntax::naming;

/// Functions that read a clock.
const CLOCKS: &[&str] = &["elapsed", "now", "now_local", "now_utc"];

/// Functions, macros and modules whose value is random.
const RANDOM: &[&str] = &[
    "fastrand",
    "nanoid",
    "new_v4",
    "new_v7",
    "now_v7",
    "random",
    "random_range",
    "rng",
    "thread_rng",
];

/// Types whose `new()` returns a random ID.
const RANDOM_IDS: &[&str] = &["ObjectId", "Ulid"];

/// Words in the names of functions that round a time, as in `date_naive` or `start_of_week`.
const PERIODS: &[&str] = &[
    "bucket",
    "date",
    "day",
    "floor",
    "hour",
    "minute",
    "month",
    "ordinal",
    "period",
    "quarter",
    "round",
    "slot",
    "today",
    "trunc",
    "truncate",
    "week",
    "weekday",
    "window",
    "year",
    "yesterday",
];

/// The `strftime` specifiers that show seconds or their fractions.
const SECONDS: &[&str] = &["%S", "%s", "%T", "%X", "%+", "%f", "%c"];

/// Methods that supply a default. A caller that passes no ID of its own expects no deduplication.
const DEFAULTS: &[&str] = &["map_or", "map_or_else", "unwrap_or", "unwrap_or_else"];

const MESSAGE: &str = "this value changes on every call, so a retry would use a different key and \
    repeat the work. Build the key from values that stay the same in a retry, such as the order's \
    ID. If the function is already deployed, a retry of an earlier call still repeats its work \
    after that change. If every call is new work";

pub(super) fn in_keys(Subject { spec, .. }: Subject<'_>) -> Vec<Violation> {
    let values = match &spec.keys {
        Keys::Expression(list) => vec![list],
        keys => keys.values(),
    };

    // A key with a rounded time is meant to change periodically, for example once a day.
    let places = values.into_iter().filter_map(|value| {
        let is_rounded = names_period(value.to_token_stream());
        fresh_call(value.to_token_stream(), is_rounded)
    });

    places.map(|place| Violation::at(place, MESSAGE)).collect()
}

/// Guesses whether the tokens round a time, by calling a function, formatting it or dividing it.
pub(super) fn names_period(tokens: TokenStream) -> bool {
    let tokens = flat(tokens);
    (0..tokens.len()).any(|start| match tokens.split_at(start).1 {
        [TokenTree::Group(group), ..] => names_period(group.stream()),
        [TokenTree::Punct(sign), ..] => sign.as_char() == '/',
        [TokenTree::Ident(name), TokenTree::Group(arguments), ..] => {
            if name == "format" || name == "strftime" {
                let format = arguments.to_string();
                return !SECONDS.iter().any(|seconds| format.contains(seconds));
            }
            naming::has_word(&name.to_string(), PERIODS)
        }
        _ => false,
    })
}

fn fresh_call(tokens: TokenStream, is_rounded: bool) -> Option<Span> {
    let tokens = flat(tokens);
    let is_one_of = |name: &Ident, names: &[&str]| names.iter().any(|known| name == known);

    (0..tokens.len()).find_map(|start| match tokens.split_at(start) {
        ([.., TokenTree::Ident(method)], _) if is_one_of(method, DEFAULTS) => None,
        (_, [TokenTree::Group(group), ..]) => fresh_call(group.stream(), is_rounded),
        (_, [TokenTree::Ident(ty), _, _, TokenTree::Ident(new), ..])
            if is_one_of(ty, RANDOM_IDS) && new == "new" =>
        {
            Some(ty.span())
        }
        (_, [TokenTree::Ident(name), next, ..]) if starts_call(next) => {
            let is_fresh = is_one_of(name, RANDOM) || is_one_of(name, CLOCKS) && !is_rounded;
            is_fresh.then(|| name.span())
        }
        _ => None,
    })
}

/// Matches what follows the name in `now()`, `nanoid!()` and `fastrand::u64(..)`, but not what
/// follows a variable or a field.
fn starts_call(next: &TokenTree) -> bool {
    match next {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Parenthesis,
        TokenTree::Punct(punct) => matches!(
            (punct.as_char(), punct.spacing()),
            (':', Spacing::Joint) | ('!', Spacing::Alone)
        ),
        _ => false,
    }
}
