//! Tests that equal requests have equal fingerprints, and that different requests don't.

use std::collections::{BTreeMap, HashMap, HashSet};

use distlock::{LockError, LockManager};
use fastrand::Rng;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::with_record;
use crate::fixture::LONG;

/// Returns whether a call with this fingerprint replays the saved result.
async fn replays(locks: &LockManager, fingerprint: impl Serialize) -> bool {
    match locks
        .lock("k")
        .idempotent(LONG)
        .name("work")
        .fingerprint(&fingerprint)
        .run(async { Ok(2) })
        .await
    {
        Ok(1) => true,
        Err(LockError::DifferentRequest { .. }) => false,
        other => panic!("{other:?}"),
    }
}

async fn are_equal(locks: &LockManager, first: impl Serialize, retry: impl Serialize) -> bool {
    locks.forget("k").await.unwrap();
    locks
        .lock("k")
        .idempotent(LONG)
        .name("work")
        .fingerprint(&first)
        .run(async { Ok::<_, LockError>(1) })
        .await
        .unwrap();
    replays(locks, retry).await
}

/// Generates a random JSON value whose objects have no null members. The strings come from a short
/// list and mimic JSON punctuation, so that many of the generated values serialize to nearly the
/// same text.
fn generate(random: &mut Rng, depth: u8) -> Value {
    let text = |random: &mut Rng| {
        random
            .choice(["a", "b", "", "1", "null", ",", "\",\"", "a\":\"b"])
            .unwrap()
            .to_owned()
    };
    match random.u8(..if depth == 0 { 4 } else { 8 }) {
        0 => Value::Null,
        1 => random.bool().into(),
        2 => random
            .choice([json!(1), json!(-1), json!(11), json!(1.5), json!(u64::MAX)])
            .unwrap(),
        3 => text(random).into(),
        4 => (0..random.u8(..3))
            .map(|_| generate(random, depth - 1))
            .collect(),
        _ => {
            let members = (0..random.u8(..5)).map(|_| (text(random), generate(random, depth - 1)));
            members.filter(|(_, value)| !value.is_null()).collect()
        }
    }
}

/// Serializes the members of each object in random order, and adds a null member. The order can
/// also vary in practice if `serde_json`'s `preserve_order` feature is enabled.
struct Permuted<'a>(&'a Value, u64);

impl Serialize for Permuted<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(values) => {
                serializer.collect_seq(values.iter().map(|value| Permuted(value, self.1)))
            }
            Value::Object(members) => {
                let members = members
                    .iter()
                    .map(|(key, value)| (key.as_str(), value))
                    .chain([("new", &Value::Null)]);
                let mut members: Vec<_> = members
                    .map(|(key, value)| (key, Permuted(value, self.1 + 1)))
                    .collect();
                Rng::with_seed(self.1).shuffle(&mut members);
                serializer.collect_map(members)
            }
            scalar => scalar.serialize(serializer),
        }
    }
}

#[tokio::test]
async fn map_order_does_not_affect_the_fingerprint() {
    let locks = LockManager::in_memory();
    for seed in 0..500 {
        let value = generate(&mut Rng::with_seed(seed), 3);
        assert!(
            are_equal(&locks, &value, Permuted(&value, seed)).await,
            "{value}"
        );
    }
}

#[tokio::test]
async fn different_values_have_different_fingerprints() {
    let (locks, mut random) = (LockManager::in_memory(), Rng::with_seed(1));
    let values: Vec<Value> = (0..70).map(|_| generate(&mut random, 2)).collect();
    for (index, one) in values.iter().enumerate() {
        for other in &values[..index] {
            assert_eq!(
                are_equal(&locks, one, other).await,
                one == other,
                "{one} and {other}"
            );
        }
    }
}

#[derive(Serialize)]
enum Method {
    Card(Option<u8>),
    Cash(Option<u8>),
}

#[tokio::test]
async fn fingerprints_of_structs_enums_and_collections_are_compared_by_value() {
    #[derive(Serialize)]
    struct Charge {
        note: Option<u8>,
        currency: &'static str,
        cents: u16,
    }
    let locks = &LockManager::in_memory();
    let hashed = || {
        (
            (0..50).collect::<HashSet<u8>>(),
            (0..50).zip(0..).collect::<HashMap<u8, u8>>(),
        )
    };
    assert!(are_equal(locks, hashed(), hashed()).await);
    assert!(
        are_equal(
            locks,
            Charge {
                note: None,
                currency: "EUR",
                cents: 5
            },
            json!({"cents": 5.0, "currency": "EUR"})
        )
        .await
    );
    assert!(!are_equal(locks, vec![1, 2], vec![2, 1]).await);
    assert!(!are_equal(locks, (None::<u8>, 1), (1, None::<u8>)).await);
    assert!(!are_equal(locks, Method::Card(None), Method::Cash(None)).await);
    assert!(!are_equal(locks, f64::INFINITY, f64::NEG_INFINITY).await);
    assert!(!are_equal(locks, u128::MAX, u128::MAX - 1).await);
}

/// The hash was computed independently of the library, following the rules in `FORMATS.md`.
#[tokio::test]
async fn the_format_2_hash_never_changes() {
    let hash = "9ed8e7b427681bef4a6142624098ce4606ce994a27d5b67e0e58f656eae3c11e";
    let locks = with_record(
        &json!({"format": 2, "fingerprint": hash, "token": "t", "result": 1}).to_string(),
    )
    .await;
    let (object, map) = (
        json!({"b": "é", "a": [1.0, 0.5, null], "c": null}),
        BTreeMap::from([(9, false), (10, true)]),
    );
    assert!(
        replays(
            &locks,
            (Method::Card(None), object, map, HashSet::from(["y", "x"]))
        )
        .await
    );
}

#[tokio::test]
async fn a_plaintext_format_1_fingerprint_matches_in_any_field_order() {
    let locks = with_record(r#"{"fingerprint":{"b":2,"c":null,"a":1},"result":1}"#).await;
    assert!(replays(&locks, json!({"a": 1, "b": 2})).await);
    assert!(!replays(&locks, json!({"a": 2, "b": 1})).await);
}
