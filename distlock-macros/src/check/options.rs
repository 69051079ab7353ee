//! Parses option values, and checks the ranges and combinations of literal values.

use std::ops::RangeInclusive;

use syn::{Expr, Ident, Lit, LitInt};

use crate::errors::Errors;
use crate::parse::args::Args;
use crate::parse::duration::{DAY_MILLIS, delays, millis, seems_cron};
use crate::parse::literal::Literal;
use crate::parse::names::example;
use crate::parse::words::Word;

const MIN_TTL_MILLIS: u64 = 100;
const MAX_PERMITS: u32 = 10_000;
/// The minimum time for which a result is kept.
const MIN_KEEP_MILLIS: u64 = 1_000;
const MAX_KEEP_MILLIS: u64 = 365 * DAY_MILLIS;

/// The checked value of an option.
pub(crate) enum Value {
    Millis(u64),
    Count(u32),
    Flag(bool),
    /// The first and the maximum delay of a backoff, in milliseconds.
    Delays(u64, u64),
    Word(Word),
    /// Any value that isn't a literal. Its range is checked at run time.
    Expression(Expr),
}

/// Parses each option in `names` that is present, and returns the valid values with their names.
pub(crate) fn check(args: &mut Args, names: &[&str]) -> Vec<(Ident, Value)> {
    names
        .iter()
        .filter_map(|name| args.name(name).zip(args.checked(name, parse)))
        .collect()
}

/// Parses the value of the option `name`. An expression is left to the compiler.
pub(crate) fn parse(name: &str, value: &Expr) -> Result<Value, String> {
    let Some(literal) = &Literal::of(value) else {
        return Ok(Value::Expression(value.clone()));
    };

    let within = |range: RangeInclusive<u64>, rule: &str| match duration(name, literal)? {
        millis if range.contains(&millis) => Ok(Value::Millis(millis)),
        _ => Err(format!("`{name}` {rule}")),
    };
    match (name, literal.lit) {
        ("ttl", _) => within(MIN_TTL_MILLIS..=DAY_MILLIS, "must be between 100ms and 24h"),
        ("wait" | "settle", _) => within(0..=DAY_MILLIS, "must be at most 24h"),
        ("min_hold", _) => within(
            0..=DAY_MILLIS / 2,
            "must be at most 12h; to run a job periodically, use `#[scheduled]`",
        ),
        ("max_hold", _) => within(MIN_TTL_MILLIS..=u64::MAX, "must be at least 100ms"),
        ("start_within", _) => within(1_000..=u64::MAX, "must be at least 1s"),
        ("idempotent", Lit::Bool(_)) => Err(
            "`idempotent` expects a duration that sets how long to keep the result, as in \
             `idempotent = \"24h\"`"
                .to_owned(),
        ),
        ("idempotent" | "keep_doubt", _) => within(
            MIN_KEEP_MILLIS..=MAX_KEEP_MILLIS,
            "must be between 1s and 365 days",
        ),
        ("every", _) => every(literal),
        ("attempts", _) => attempts(literal),
        ("retry", _) => retry(literal),
        ("permits", _) => permits(literal),
        ("backoff", _) => backoff(literal),
        // The only remaining options are `watchdog` and `reentrant`, which are booleans.
        (_, Lit::Bool(flag)) => Ok(Value::Flag(flag.value)),
        _ => Err(format!("`{name}` must be `true` or `false`")),
    }
}

fn every(literal: &Literal<'_>) -> Result<Value, String> {
    if literal.text().is_some_and(|text| seems_cron(&text)) {
        return Err(
            "`every` expects a duration; to use a cron expression, replace `every` with `cron`"
                .to_owned(),
        );
    }

    let millis = duration("every", literal)?;
    if !(1_000..=MAX_KEEP_MILLIS).contains(&millis) || millis % 1_000 != 0 {
        return Err("`every` must be a whole number of seconds between 1s and 365 days".to_owned());
    }

    Ok(Value::Millis(millis))
}

fn attempts(literal: &Literal<'_>) -> Result<Value, String> {
    match number("attempts", "runs", literal)?.base10_parse() {
        Ok(count @ 1..=100) if !literal.negative => Ok(Value::Count(count)),
        _ => Err("`attempts` must be between 1 and 100".to_owned()),
    }
}

/// Parses a duration into milliseconds. For a bare number, the error suggests units.
fn duration(name: &str, literal: &Literal<'_>) -> Result<u64, String> {
    let number = match (literal.text(), literal.lit) {
        (Some(text), _) => match millis(&text) {
            Err(_) if text.parse::<u64>().is_ok() => text,
            parsed => return parsed.map_err(|problem| format!("`{name}` {problem}")),
        },
        (None, Lit::Int(number)) if !literal.negative => number.base10_digits().to_owned(),
        _ => {
            let example = example(name);
            return Err(format!(
                "`{name}` takes a duration, as in `{name} = {example}`"
            ));
        }
    };

    let [likely, other] = match name {
        "idempotent" => ["h", "s"],
        "keep_doubt" => ["d", "s"],
        "every" | "start_within" | "settle" | "max_hold" => ["s", "m"],
        _ => ["s", "ms"],
    };
    Err(format!(
        "`{name}` expects a duration with a unit; write `{name} = \"{number}{likely}\"` or \
         `{name} = \"{number}{other}\"`"
    ))
}

fn retry(literal: &Literal<'_>) -> Result<Value, String> {
    match number("retry", "tries", literal)?.base10_parse() {
        _ if literal.negative => {
            Err("`retry` can't be negative; to keep trying, replace it with `wait`".to_owned())
        }
        Ok(count) => Ok(Value::Count(count)),
        Err(_) => Err(format!("`retry` must be at most {}", u32::MAX)),
    }
}

fn permits(literal: &Literal<'_>) -> Result<Value, String> {
    match number("permits", "holders", literal)?.base10_parse() {
        _ if literal.negative => {
            Err("`permits` can't be negative; it must be between 1 and 10,000".to_owned())
        }
        Ok(0) => Err(
            "with `permits = 0`, no call could acquire the lock; use a value between 1 and 10,000"
                .to_owned(),
        ),
        Ok(count) if count <= MAX_PERMITS => Ok(Value::Count(count)),
        _ => Err("`permits` must be between 1 and 10,000".to_owned()),
    }
}

/// Returns the integer literal, without checking its sign or range. `counted` names the unit for
/// the error message.
fn number<'a>(name: &str, counted: &str, literal: &Literal<'a>) -> Result<&'a LitInt, String> {
    match literal.lit {
        Lit::Int(number) if ["", "u32"].contains(&number.suffix()) => Ok(number),
        Lit::Str(text) if text.value().parse::<u32>().is_ok() => {
            let text = text.value();
            Err(format!(
                "`{name}` takes a number without quotes; write `{name} = {text}`"
            ))
        }
        _ => Err(format!(
            "`{name}` takes a whole number of {counted}, as in `{name} = 3`"
        )),
    }
}

fn backoff(literal: &Literal<'_>) -> Result<Value, String> {
    let text = literal.text().ok_or(
        "`backoff` expects an initial and a maximum delay, as in `backoff = \"50ms..800ms\"`",
    )?;
    let (first, max) = delays(&text).map_err(|problem| format!("`backoff` {problem}"))?;
    Ok(Value::Delays(first, max))
}

/// Rejects combinations of `min_hold` and `max_hold` with options that contradict them.
pub(crate) fn contradictions(options: &[(Ident, Value)], errors: &mut Errors) {
    let find = |wanted: &str| options.iter().find(|(name, _)| name == wanted);
    if let Some((min_hold, hold)) = find("min_hold") {
        if find("idempotent").is_some() {
            let advice = conflict_advice("min_hold", find("permits").is_some());
            let message = format!("`min_hold` can't be combined with `idempotent`; {advice}");
            errors.at(min_hold, message);
        }

        if let (Value::Millis(hold), Some((name, Value::Millis(limit)))) =
            (hold, find("ttl").or(find("max_hold")))
            && 2 * hold > *limit
        {
            let message = format!(
                "`min_hold` must be at most half of `{name}`, so that the lock doesn't expire too \
                 early after a crash; increase or remove `{name}`"
            );
            errors.at(min_hold, message);
        }
    }

    let Some((max_hold, hold)) = find("max_hold") else {
        return;
    };

    if let (Value::Millis(hold), Some((_, Value::Millis(ttl)))) = (hold, find("ttl"))
        && hold < ttl
    {
        errors.at(max_hold, "`max_hold` must be at least as long as `ttl`");
    }

    if let Some((_, Value::Flag(false))) = find("watchdog") {
        errors.at(
            max_hold,
            "`max_hold` can't be combined with `watchdog = false`, because without renewals `ttl` \
             already limits how long the function can run; remove one of the two arguments",
        );
    }
}

/// Returns the advice for a `setting` that conflicts with another argument. Simply removing one of
/// the two would lose the protection that it provides, so the advice offers a replacement.
pub(crate) fn conflict_advice(setting: &str, has_permits: bool) -> String {
    if setting == "mode = read" {
        return "move `mode = read` and the key that the writers use to a second attribute below \
                this one, and give this attribute a different key"
            .to_owned();
    }

    // Without `permits`, `min_hold` suppresses duplicates. A global key would block everyone else.
    if !has_permits {
        return "remove `min_hold`, and set how long to suppress duplicates with `idempotent`, as \
                in `idempotent = \"1h\"`"
            .to_owned();
    }

    format!(
        "move `{setting}` to a second attribute below this one, with its own key, as in \
         `#[distributed_lock(key = \"provider\", global, wait = \"30s\", ..)]`, and give this \
         attribute a key that differs between calls that may run together"
    )
}

#[cfg(test)]
mod tests {
    use syn::parse_quote;

    use super::{Literal, Value, permits};

    fn judged(value: &syn::Expr) -> Result<u32, String> {
        match Literal::of(value).map(|literal| permits(&literal)) {
            Some(Ok(Value::Count(count))) => Ok(count),
            Some(Err(message)) => Err(message),
            _ => Err("no number".to_owned()),
        }
    }

    #[test]
    fn permits_must_be_between_1_and_10_000() {
        assert_eq!(judged(&parse_quote!(1)), Ok(1));
        assert_eq!(judged(&parse_quote!(10_000u32)), Ok(10_000));
        for beyond in [parse_quote!(10_001), parse_quote!(5_000_000_000)] {
            assert_eq!(
                judged(&beyond),
                Err("`permits` must be between 1 and 10,000".to_owned())
            );
        }
    }
}
