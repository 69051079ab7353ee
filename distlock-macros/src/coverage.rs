//! Checks that the runtime's generator of programs uses every argument, and every legal pair.
//!
//! The macro itself decides which pairs are legal, so a new argument fails these tests until
//! `tests/sim/programs/table.rs` has rows for it.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::collections::BTreeSet;

use crate::attribute::attribute;
use crate::kind::Kind;
use crate::parse::names::{LOCK, example};
use crate::parse::words::{MODE, ON_DROP, ON_LOST, RELEASE};

/// The sets of arguments that another argument may require.
const PREREQUISITES: [&[&str]; 4] = [
    &[],
    &["idempotent"],
    &["idempotent", "at_most_once"],
    &["idempotent", "recover", "settle"],
];

/// The attributes of one function, each as a set of words such as `once`, `wait` and `mode=read`.
type Row = Vec<BTreeSet<String>>;

#[test]
fn every_legal_pair_is_generated_in_one_attribute_at_each_position() {
    let (rows, words) = (rows(), words());
    let places: [(&str, Vec<_>); 3] = [
        (
            "alone",
            rows.iter()
                .filter(|it| it.len() == 1)
                .map(|it| &it[0])
                .collect(),
        ),
        (
            "top",
            rows.iter()
                .filter(|it| it.len() > 1)
                .map(|it| &it[0])
                .collect(),
        ),
        (
            "bottom",
            rows.iter().filter_map(|it| it[1..].last()).collect(),
        ),
    ];

    let mut missing = Vec::new();
    for (place, attributes) in places {
        for (index, one) in words.iter().enumerate() {
            for other in &words[index..] {
                let has_both = |it: &&BTreeSet<String>| it.contains(one) && it.contains(other);
                if !attributes.iter().any(has_both) && is_legal(&[&[one, other]]) {
                    missing.push(format!("{place}: [{one} {other}]"));
                }
            }
        }
    }
    assert!(missing.is_empty(), "no row has {missing:#?}");
}

#[test]
fn every_legal_pair_is_generated_across_two_attributes() {
    let (rows, words) = (rows(), words());

    let mut missing = Vec::new();
    for upper in &words {
        for lower in &words {
            let has_both = |row: &Row| {
                let mut below = row.iter().skip_while(|it| !it.contains(upper)).skip(1);
                below.any(|it| it.contains(lower))
            };
            if !rows.iter().any(has_both) && is_legal(&[&[upper], &[lower]]) {
                missing.push(format!("[{upper}] [{lower}]"));
            }
        }
    }
    assert!(missing.is_empty(), "no row has {missing:#?}");
}

/// The other tests would overlook an argument whose prerequisites aren't listed.
#[test]
fn every_argument_is_legal_with_one_of_the_prerequisites() {
    for word in words() {
        assert!(is_legal(&[&[&word]]), "{word}");
    }
    assert!(is_legal(&[&["retry", "wait"]]));
    assert!(is_legal(&[&[
        "distributed_lock",
        "idempotent",
        "fingerprint"
    ]]));
    assert!(!is_legal(&[&["permits", "idempotent"]]));
}

fn rows() -> Vec<Row> {
    let path = "/../tests/sim/programs/table.rs";
    let table = std::fs::read_to_string(env!("CARGO_MANIFEST_DIR").to_owned() + path).unwrap();
    let (_, rows) = table.split_once("rows! {").unwrap();

    let words = |text: &str| {
        let words = text.split(']').next().unwrap().split_whitespace();
        words.map(str::to_owned).collect()
    };
    let attributes = |row: &str| row.split('[').skip(1).map(words).collect::<Row>();
    rows.split(';')
        .map(attributes)
        .filter(|row| !row.is_empty())
        .collect()
}

/// Returns the names of the attributes and their arguments, with one entry for each keyword of an
/// argument. Every row has `crate` and `allow`, so the table doesn't list them.
fn words() -> Vec<String> {
    let mut words = vec!["distributed_lock".to_owned(), "once".to_owned()];
    for name in LOCK.all().filter(|name| !["crate", "allow"].contains(name)) {
        match [ON_LOST, ON_DROP, RELEASE, MODE]
            .iter()
            .find(|it| it.option == name)
        {
            Some(option) => words.extend(option.all().map(|word| format!("{name}={word}"))),
            None => words.push(name.to_owned()),
        }
    }
    words
}

/// Returns whether the macro accepts a function whose attributes have these words.
fn is_legal(attributes: &[&[&str]]) -> bool {
    let is_blocking = attributes.concat().contains(&"blocking");
    let keyword = if is_blocking { "fn" } else { "async fn" };
    let function = format!("{keyword} f(id: u64, _amount: u64) -> Result<(), Error> {{}}");

    // Only the function's shape links the attributes, so each can be tried on its own.
    attributes.iter().all(|words| {
        let kind = match (words.contains(&"once"), words.contains(&"distributed_lock")) {
            (true, true) => return false,
            (true, false) => Kind::Once,
            (false, _) => Kind::Lock,
        };

        PREREQUISITES.iter().any(|more| {
            let mut words: BTreeSet<_> = words.iter().chain(*more).copied().collect();
            words.extend(is_blocking.then_some("blocking"));
            words.extend((!words.contains("keys")).then_some("key"));

            let mut arguments: String = words.into_iter().filter_map(argument).collect();
            arguments.push_str("allow(retry_overrides_wait, first_key_may_vary)");
            let expanded = attribute(kind, arguments.parse().unwrap(), function.parse().unwrap());
            !expanded.to_string().contains("compile_error")
        })
    })
}

/// Returns an argument with a valid value and a comma, unless `word` is an attribute's name.
fn argument(word: &str) -> Option<String> {
    Some(match word {
        "once" | "distributed_lock" => return None,
        "key" | "keys" | "fingerprint" | "or_else" | "manager" => format!("{word} = of(id),"),
        "skip" => "skip(_amount),".to_owned(),
        _ if word.contains('=') || example(word).is_empty() => format!("{word},"),
        _ => format!("{word} = {},", example(word)),
    })
}
