//! Guesses what a variable, a field or a type stands for, from its name.

/// Common names of a value that changes with each retry. A longer name, such as
/// `refund_request_id`, identifies the work instead.
pub(crate) const REQUEST_IDS: &[&str] = &[
    "correlation_id",
    "http_request_id",
    "req_id",
    "request_id",
    "span_id",
    "trace_id",
    "traceparent",
    "x_request_id",
];

/// Common names of other values that describe a single attempt.
const OF_ONE_TRY: &[&str] = &[
    "deadline",
    "delivery_count",
    "delivery_tag",
    "now",
    "receipt_handle",
    "received_at",
    "redelivered",
    "retry_count",
];

const AMOUNTS: &[&str] = &[
    "amount", "cents", "currency", "price", "qty", "quantity", "total",
];

/// Returns whether the name suggests a value that changes in a retry.
pub(crate) fn is_of_one_try(name: &str) -> bool {
    let name = name.trim_start_matches('_');
    REQUEST_IDS.contains(&name) || OF_ONE_TRY.contains(&name)
}

/// Returns whether the name suggests an amount of money or goods.
pub(crate) fn is_amount(name: &str) -> bool {
    let last = words(name).pop();
    last.is_some_and(|it| AMOUNTS.contains(&it.as_str()))
}

pub(crate) fn has_word(name: &str, known: &[&str]) -> bool {
    words(name).iter().any(|it| known.contains(&it.as_str()))
}

/// Splits a name in snake case or camel case into lowercase words.
fn words(name: &str) -> Vec<String> {
    let mut snake_case = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() {
            snake_case.push('_');
        }
        snake_case.extend(letter.to_lowercase());
    }

    let words = snake_case.split('_').filter(|word| !word.is_empty());
    words.map(str::to_owned).collect()
}
