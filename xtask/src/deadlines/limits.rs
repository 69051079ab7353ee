//! Finds the short time limits and timed faults that an item sets itself.

use std::sync::LazyLock;

use regex_lite::Regex;

use super::items::{Item, Items};

/// A limit is long if it is at least distlock's default `ttl`.
const MIN_LONG_SECONDS: f64 = 30.0;

/// The methods whose argument is a time limit.
const SETTERS: &[&str] = &["ttl", "command_timeout", "connect_timeout", "max_hold"];

/// The variants of `Trip` that stage a race with a timer.
const TIMED_TRIPS: &[&str] = &["Late", "LateReply", "ResetThenLate"];

/// A time limit in an attribute, a URL or a command line. The groups are the number and its unit.
static IN_TEXT: LazyLock<Result<Regex, regex_lite::Error>> = LazyLock::new(|| {
    Regex::new(
        r#"\b(?:ttl|(?:command_|connect_)?timeout|max[-_]hold)(?:="?| |",")([0-9.]+)([a-zA-Z]*)"#,
    )
});

/// Returns the code of the first short limit or timed fault in `item`.
pub(super) fn first(item: &Item, items: &Items) -> Option<String> {
    let tokens: Vec<_> = item.tokens.iter().map(String::as_str).collect();
    let unless_long = |begin: usize, length: usize| {
        let limit = argument(tokens.get(begin + length..)?);
        let seconds = seconds(item, begin + length, limit.len(), items);
        let code = tokens.get(begin..=begin + length + limit.len())?;
        seconds
            .is_none_or(|it| it < MIN_LONG_SECONDS)
            .then(|| code.concat())
    };

    let third_unless_long = |begin: usize, mut length: usize| {
        for _ in 0..2 {
            length += argument(tokens.get(begin + length..)?).len() + 1;
        }
        unless_long(begin, length)
    };

    let in_code = (0..tokens.len()).find_map(|at| match tokens.get(at..)? {
        [".", setter, "(", next, ..] if SETTERS.contains(setter) && *next != ")" => {
            unless_long(at, 3)
        }
        ["elapsed", "(", ")", "<", ..] if is_asserted(tokens.get(..at)?) => unless_long(at, 4),
        ["holding" | "holding_with_outcome", "(", ..] => third_unless_long(at, 2),
        // A lock without a token only names a key for a read.
        ["Lock", ":", ":", "new", "(", rest @ ..] => {
            let token = rest.get(argument(rest).len() + 1)?;
            third_unless_long(at, 5).filter(|_| *token != "\"\"")
        }
        ["within", "(", ..] => unless_long(at, 2),
        ["timeout", "(", rest @ ..] if is_unwrapped(rest) => unless_long(at, 2),
        [".", "timeout", "=", next, ..] if *next != "=" => unless_long(at, 3),
        ["Trip", ":", ":", trip, ..] if TIMED_TRIPS.contains(trip) => Some(format!("Trip::{trip}")),
        [".", fault @ ("delay" | "throttle"), "(", "Way", ..] => Some(format!("Proxy::{fault}")),
        _ => None,
    });
    in_code.or_else(|| in_text(&tokens.concat()))
}

/// Returns whether the statement that ends with `tokens` is an assertion.
fn is_asserted(tokens: &[&str]) -> bool {
    let statement = tokens
        .rsplit(|token| [";", "{", "}"].contains(token))
        .next();
    statement.is_some_and(|statement| statement.contains(&"assert"))
}

/// Returns whether a call's result is awaited and unwrapped. `tokens` begins with its arguments.
fn is_unwrapped(tokens: &[&str]) -> bool {
    let mut depth = 1;
    let mut rest = tokens.iter().skip_while(|token| {
        depth += i32::from(**token == "(") - i32::from(**token == ")");
        depth > 0
    });
    matches!(rest.nth(4), Some(&("unwrap" | "expect")))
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

/// Evaluates the product or quotient of durations, numbers and names that begins at `position`
/// in `item`. Returns `None` if the expression contains anything else, such as a parameter.
fn seconds(item: &Item, position: usize, length: usize, items: &Items) -> Option<f64> {
    let (mut value, mut is_divisor) = (1.0, false);
    let mut tokens = item
        .tokens
        .iter()
        .enumerate()
        .skip(position)
        .take(length)
        .peekable();

    while let Some((position, token)) = tokens.next() {
        let is_path = tokens.peek().is_some_and(|(_, next)| *next == ":");
        let factor = match token.as_str() {
            "*" | "/" => {
                is_divisor = token == "/";
                continue;
            }
            // The rest can only add to the limit, or belongs to another condition.
            "+" | "&" | "|" => break,
            "(" | ")" | ":" | "." | "from_secs" | "saturating_mul" => continue,
            _ if is_path => continue,
            "from_millis" => 0.001,
            "MAX" => f64::INFINITY,
            _ => match token.replace('_', "").parse() {
                Ok(number) => number,
                Err(_) => named(item, position, items)?,
            },
        };
        value = if is_divisor {
            value / factor
        } else {
            value * factor
        };
    }
    Some(value)
}

/// Evaluates the constant or variable that the token at `position` names. If the name is ambiguous,
/// returns the smallest value.
fn named(user: &Item, position: usize, items: &Items) -> Option<f64> {
    let name = user.tokens.get(position)?;
    let value_in = |item: &Item, tokens: &[String]| {
        let defines = |pair: &[String]| matches!(pair, [keyword, it] if it == name && ["const", "let"].contains(&keyword.as_str()));
        let after =
            |begin: usize, text| Some(begin + tokens.iter().skip(begin).position(|it| it == text)?);

        let begin = after(tokens.windows(2).rposition(defines)?, "=")? + 1;
        seconds(item, begin, after(begin, ";")? - begin, items)
    };

    value_in(user, user.tokens.get(..position)?).or_else(|| {
        let constants = items
            .named_at(user, position)
            .into_iter()
            .map(|index| items.all.get(index));
        let values: Option<Vec<_>> = constants
            .map(|item| value_in(item?, &item?.tokens))
            .collect();
        values?.into_iter().reduce(f64::min)
    })
}

fn in_text(code: &str) -> Option<String> {
    let mut limits = IN_TEXT.as_ref().ok()?.captures_iter(code);
    limits.find_map(|limit| {
        let (text, [number, unit]) = limit.extract();
        let unit = match unit {
            "ms" => 0.001,
            "s" | "" => 1.0,
            _ => return None,
        };
        let is_short = number.parse::<f64>().ok()? * unit < MIN_LONG_SECONDS;
        is_short.then(|| text.to_owned())
    })
}
