//! Evaluates the durations in a test's source code.

use super::items::{Item, Items};

/// Evaluates the product or quotient of durations, numbers and names that begins at `position`
/// in `item`. Returns `None` if the expression contains anything else, such as a parameter.
pub(super) fn seconds(item: &Item, position: usize, length: usize, items: &Items) -> Option<f64> {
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
