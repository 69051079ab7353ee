//! Finds the short time limits and timed faults that an item sets itself.

use std::sync::LazyLock;

use regex_lite::Regex;

use self::Rule::{
    Always, Asserted, AssertedLimit, DefaultTimeout, Limit, MustSucceed, Panics, Ttl,
};
use super::durations::seconds;
use super::items::{Item, Items};

/// A limit is long if it is at least distlock's default `ttl`.
const MIN_LONG_SECONDS: f64 = 30.0;

/// The code that can race a clock, with spaces between its tokens.
const PATTERNS: &[(&str, Rule)] = &[
    (". ttl (", Limit),
    (". max_hold (", Limit),
    (". command_timeout (", Limit),
    (". connect_timeout (", Limit),
    (". timeout =", Limit),
    ("within (", Limit),
    ("holding (", Ttl),
    ("holding_with_outcome (", Ttl),
    ("Lock : : new (", Ttl),
    (". wait (", MustSucceed),
    ("timeout (", MustSucceed),
    ("sleep (", Panics),
    ("elapsed ( ) <", AssertedLimit),
    ("elapsed ( ) . as_millis ( ) <", Asserted),
    ("elapsed ( ) . as_secs ( ) <", Asserted),
    ("Instant : : now ( ) <", Asserted),
    ("LockManager : : connect (", DefaultTimeout),
    ("LockManager : : builder ( ) . url (", DefaultTimeout),
    ("LockManager : : builder ( ) . redlock (", DefaultTimeout),
    ("Trip : : Late", Always),
    ("Trip : : LateReply", Always),
    ("Trip : : ResetThenLate", Always),
    (". delay ( Way", Always),
    (". throttle ( Way", Always),
    ("conformance : : check", Always),
    ("conformance : : check_backend", Always),
];

/// When a pattern races a clock.
#[derive(Clone, Copy)]
enum Rule {
    Always,
    /// If a short duration follows.
    Limit,
    /// If the call's third argument is short. An empty token before it means that the call only
    /// names a key.
    Ttl,
    /// If a short duration follows, and the result is unwrapped.
    MustSucceed,
    /// If a short duration follows, and the test panics when it has passed.
    Panics,
    /// If the pattern is inside an assertion.
    Asserted,
    /// If the pattern is inside an assertion, and a short duration follows.
    AssertedLimit,
    /// If the test connects to a server without raising the 3 s timeout.
    DefaultTimeout,
}

/// A time limit in an attribute, a URL, a command line, a variable or JSON. The groups are the number
/// and its unit, or the beginning of a placeholder.
static IN_TEXT: LazyLock<Result<Regex, regex_lite::Error>> = LazyLock::new(|| {
    Regex::new(
        r#"(?i)(?:\b|DISTLOCK_)(?:ttl|(?:command_|connect_)?timeout|max[-_]hold)(?:="?| |"[,:]")([0-9.]+|\{)([a-z]*)"#,
    )
});

/// Returns the code of the first short limit or timed fault in `item`.
pub(super) fn first(item: &Item, items: &Items) -> Option<String> {
    let tokens: Vec<_> = item.tokens.iter().map(String::as_str).collect();
    let measured = measured_times(&tokens);
    let patterns = PATTERNS.iter().copied();
    let mut patterns = patterns.chain(measured.iter().map(|it| (it.as_str(), AssertedLimit)));

    let in_code = patterns.find_map(|(pattern, rule)| {
        let pattern: Vec<_> = pattern.split(' ').collect();
        let matches = tokens.windows(pattern.len()).enumerate();
        let mut ends = matches
            .filter(|(_, code)| *code == pattern)
            .map(|(at, _)| at + pattern.len());

        let end = ends.find(|end| rule.applies(item, items, tokens.split_at(*end)))?;
        Some(pattern.concat() + &argument(tokens.split_at(end).1).concat())
    });
    in_code.or_else(|| in_text(&tokens.concat()))
}

impl Rule {
    /// `before` ends with the pattern, and `after` is the rest of the item.
    fn applies(self, item: &Item, items: &Items, (before, after): (&[&str], &[&str])) -> bool {
        let is_short = |offset: usize| {
            let limit = argument(after.get(offset..).unwrap_or_default());
            let seconds = seconds(item, before.len() + offset, limit.len(), items);
            !limit.is_empty() && seconds.is_none_or(|it| it < MIN_LONG_SECONDS)
        };
        let next =
            |offset: usize| offset + argument(after.get(offset..).unwrap_or_default()).len() + 1;

        match self {
            Always => true,
            Limit => after.first() != Some(&"=") && is_short(0),
            Ttl => after.get(next(0)) != Some(&"\"\"") && is_short(next(next(0))),
            // `Store::wait` takes a lock instead of a duration.
            MustSucceed
                if before.ends_with(&["wait", "("]) && after.get(next(0) - 1) == Some(&",") =>
            {
                false
            }
            MustSucceed => is_short(0) && is_unwrapped(after),
            Panics => is_short(0) && after_call(after).starts_with(&["=", ">", "panic"]),
            Asserted => is_asserted(before),
            AssertedLimit => is_asserted(before) && is_short(0),
            DefaultTimeout => {
                let is_in_memory = after.first().is_some_and(|url| url.starts_with("\"memory"));
                !is_in_memory && !after.contains(&"command_timeout") && is_unwrapped(after)
            }
        }
    }
}

/// Returns a pattern for an upper bound on each variable that holds a measured time.
fn measured_times(tokens: &[&str]) -> Vec<String> {
    let statements = tokens.split(|token| [";", "{"].contains(token));
    let measures = |code: &[&str]| code.contains(&"elapsed") || code.contains(&"eventually");
    statements
        .filter_map(|statement| match statement {
            ["let", name, "=", code @ ..] if measures(code) => Some(format!("{name} <")),
            _ => None,
        })
        .collect()
}

/// Returns whether the statement that ends with `tokens` is an assertion.
fn is_asserted(tokens: &[&str]) -> bool {
    let statement = tokens
        .rsplit(|token| [";", "{", "}"].contains(token))
        .next();
    statement.is_some_and(|statement| statement.contains(&"assert"))
}

/// Returns whether a call must succeed, because its chain of methods ends by unwrapping the result.
/// `tokens` begins with the call's arguments.
fn is_unwrapped(tokens: &[&str]) -> bool {
    match after_call(tokens) {
        [".", "await", ".", "unwrap" | "expect", ..] => true,
        [".", _, "(", rest @ ..] => is_unwrapped(rest),
        _ => false,
    }
}

/// Skips a call's arguments and its closing parenthesis.
fn after_call<'a>(tokens: &'a [&'a str]) -> &'a [&'a str] {
    let mut depth = 1;
    let end = tokens.iter().position(|token| {
        depth += i32::from(*token == "(") - i32::from(*token == ")");
        depth == 0
    });
    tokens.split_at(end.map_or(tokens.len(), |end| end + 1)).1
}

/// Returns the expression at the beginning of `tokens`.
fn argument<'a>(tokens: &'a [&'a str]) -> &'a [&'a str] {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        match *token {
            "(" => depth += 1,
            ")" => depth -= 1,
            _ => {}
        }
        depth < 0 || depth == 0 && [",", ";"].contains(token)
    });
    tokens.split_at(end.unwrap_or(tokens.len())).0
}

fn in_text(code: &str) -> Option<String> {
    let mut limits = IN_TEXT.as_ref().ok()?.captures_iter(code);
    limits.find_map(|limit| {
        let (text, [number, unit]) = limit.extract();
        let unit = match unit {
            _ if number == "{" => return text.starts_with("ttl").then(|| format!("{text}}}")),
            "ms" => 0.001,
            "s" | "" => 1.0,
            _ => return None,
        };
        let is_short = number.parse::<f64>().ok()? * unit < MIN_LONG_SECONDS;
        is_short.then(|| text.to_owned())
    })
}
