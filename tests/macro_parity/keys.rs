//! Tests that different arguments never produce the same key, whatever the key template is.

use distlock::__private::{Key, KeyBuilder};
use std::collections::HashMap;

use distlock::LockError;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

/// Characters that could trip up an encoding. The set is small, so that collisions are found
/// quickly.
const TRICKY: &[char] = &[
    '%', ':', '2', '5', '3', 'A', 'a', 'F', 'C', ' ', '\0', '\n', '\u{7f}', '\u{85}', 'é', '}',
    '{', '<', '>', '😀',
];

/// The literal text around a template's placeholders. The text between two placeholders is never
/// empty.
#[derive(Clone, Debug)]
struct Template {
    first: String,
    between: Vec<String>,
    last: String,
}

impl Template {
    /// Renders a key in the same way as the attribute's expansion.
    fn render(&self, values: &[String]) -> Result<Key, LockError> {
        let mut key = KeyBuilder::new();
        if !self.first.is_empty() {
            key = key.literal(&self.first);
        }
        let behind = self.between.iter().chain([&self.last]);
        for (value, literal) in values.iter().zip(behind) {
            key = match literal.chars().next() {
                Some(next) => key.value("value", value, next).literal(literal),
                None => key.last_value("value", value),
            };
        }
        Ok(key.finish()?.into_key())
    }
}

fn text(
    letters: &'static [char],
    lengths: std::ops::Range<usize>,
) -> impl Strategy<Value = String> + Clone {
    vec(select(letters), lengths).prop_map(String::from_iter)
}

fn template(letters: &'static [char]) -> impl Strategy<Value = (Template, usize)> {
    let between = vec(text(letters, 1..3), 0..4);
    (text(letters, 0..3), between, text(letters, 0..3)).prop_map(|(first, between, last)| {
        let placeholders = between.len() + 1;
        (
            Template {
                first,
                between,
                last,
            },
            placeholders,
        )
    })
}

/// Generates a template and two lists of values for it.
fn calls(
    value: impl Strategy<Value = String> + Clone,
) -> impl Strategy<Value = (Template, Vec<String>, Vec<String>)> {
    template(TRICKY).prop_flat_map(move |(template, count)| {
        let values = || vec(value.clone(), count..=count);
        (Just(template), values(), values())
    })
}

fn refuse_same(
    (template, these, others): &(Template, Vec<String>, Vec<String>),
) -> Result<(), TestCaseError> {
    if let (Ok(this), Ok(that)) = (template.render(these), template.render(others)) {
        prop_assert_eq!(this == that, these == others, "{} and {}", this, that);
    }
    Ok(())
}

/// Tries every pair of short values made of easily confused characters: the separator, `%`, and the
/// hex digits that encode the separator. Random tests find such pairs too rarely.
#[test]
fn no_two_pairs_of_short_values_produce_the_same_key() {
    for separator in TRICKY {
        let template = Template {
            first: String::new(),
            between: vec![separator.to_string()],
            last: String::new(),
        };
        let digits = format!("{:02X}", separator.to_string().as_bytes()[0]);
        let mut letters: Vec<char> = [*separator, '%']
            .into_iter()
            .chain(digits.chars())
            .collect();
        letters.sort_unstable();
        letters.dedup();
        let mut keys = HashMap::new();
        for pair in pairs(&short_texts(&letters)) {
            let key = template.render(&pair);
            if pair.iter().any(|value| value.trim().is_empty()) {
                assert!(matches!(key, Err(LockError::InvalidKey { .. })), "{pair:?}");
                continue;
            }

            let key = key.unwrap();
            if let Some(other) = keys.insert(key.as_str().to_owned(), pair.clone()) {
                panic!("with {separator:?} between them, {pair:?} and {other:?} both give {key}");
            }
        }
    }
}

/// Returns all strings of one to three of these letters.
fn short_texts(letters: &[char]) -> Vec<String> {
    let longer = |texts: &[String]| -> Vec<String> {
        texts
            .iter()
            .flat_map(|text| letters.iter().map(move |letter| format!("{text}{letter}")))
            .collect()
    };
    let one = longer(&[String::new()]);
    let two = longer(&one);
    let three = longer(&two);
    [one, two, three].concat()
}

fn pairs(texts: &[String]) -> impl Iterator<Item = [String; 2]> {
    texts
        .iter()
        .flat_map(|first| texts.iter().map(|second| [first.clone(), second.clone()]))
}

/// The characters used for a template's literal text when a test only checks how the values are
/// encoded.
const HARMLESS: &[char] = &[':', '/', '%', 'A', '2', 'é'];

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn different_values_with_tricky_characters_give_different_keys(call in calls(text(TRICKY, 1..5))) {
        refuse_same(&call)?;
    }

    #[test]
    fn different_values_with_arbitrary_characters_give_different_keys(call in calls(any::<String>().boxed())) {
        refuse_same(&call)?;
    }

    /// The two lists of values would produce the same key if they were joined without escaping.
    #[test]
    fn moving_a_separator_between_values_gives_a_different_key(
        separator in text(TRICKY, 1..3), parts in vec(text(TRICKY, 1..4), 3..=3),
    ) {
        let template = Template { first: String::new(), between: vec![separator.clone()], last: String::new() };
        let [a, b, c] = &parts[..] else { unreachable!() };
        let these = vec![format!("{a}{separator}{b}"), c.clone()];
        let others = vec![a.clone(), format!("{b}{separator}{c}")];
        refuse_same(&(template, these, others))?;
    }

    #[test]
    fn every_rendered_key_is_valid((template, values) in template(HARMLESS).prop_flat_map(|(template, count)| {
        (Just(template), vec(prop_oneof![any::<String>(), text(TRICKY, 0..3), "[a-z]{0,600}"], count..=count))
    })) {
        let blank = values.iter().any(|value| value.chars().all(char::is_whitespace));
        match template.render(&values) {
            Ok(key) => {
                prop_assert!(!blank, "a blank value is no name");
                prop_assert!((1..=Key::MAX_LEN).contains(&key.as_str().len()));
                prop_assert!(!key.as_str().contains(char::is_control));
            }
            Err(LockError::InvalidKey { reason, .. }) => {
                prop_assert!(blank || reason.contains("the maximum is 1024"), "{}", reason);
            }
            Err(error) => prop_assert!(false, "{}", error),
        }
    }
}
