//! Tests that a result is always replayed unchanged. If that isn't possible, the first call must
//! report that the result can't be saved.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;

use distlock::{LockError, LockManager};
use fastrand::Rng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::events::{capture_logs, events_for};
use crate::fixture::LONG;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum State {
    Pending { id: u8 },
    Paid { id: u8, cents: u8 },
    Refunded { id: u8 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Lines { by_number: BTreeMap<u8, u8> },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Tree {
    Float(f64),
    Optional(Option<f32>, Option<()>),
    Integer(i128),
    Untagged(State),
    Tagged(Tagged),
    Set(HashSet<u8>),
    Map(HashMap<String, Tree>),
    List {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        items: Vec<Tree>,
    },
}

fn generate(random: &mut Rng, depth: u8) -> Tree {
    let bits = random.u64(..);
    match random.u8(..if depth == 0 { 6 } else { 10 }) {
        0 => Tree::Float(
            random
                .choice([f64::from_bits(bits), -0.0, 0.1, f64::NAN])
                .unwrap(),
        ),
        1 => Tree::Optional(
            random
                .choice([None, Some(0.1), Some(f32::INFINITY)])
                .unwrap(),
            (bits % 4 == 1).then_some(()),
        ),
        2 => Tree::Integer(random.i128(..)),
        3 => Tree::Untagged(
            random
                .choice([State::Pending { id: 1 }, State::Paid { id: 1, cents: 2 }])
                .unwrap(),
        ),
        4 => Tree::Tagged(Tagged::Lines {
            by_number: (0..random.u8(..2)).zip(0..).collect(),
        }),
        5 => Tree::Set((0..random.u8(..9)).collect()),
        6 | 7 => Tree::Map(
            (0..random.u8(..4))
                .map(|_| (random.char(..).into(), generate(random, depth - 1)))
                .collect(),
        ),
        _ => Tree::List {
            items: (0..random.u8(..4))
                .map(|_| generate(random, depth - 1))
                .collect(),
        },
    }
}

/// Returns `true` if the value is replayed unchanged, and `false` if it is reported as not saved.
/// Panics otherwise.
async fn replays<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned>(
    locks: &LockManager,
    value: T,
) -> bool {
    capture_logs();
    let key = uuid::Uuid::new_v4().to_string();
    let call = |value: Option<T>| {
        locks
            .lock(&key)
            .idempotent(LONG)
            .name("work")
            .run(async { Ok(value.expect("it ran again")) })
    };
    call(Some(value.clone())).await.unwrap();
    let is_reported = !events_for(&key, "not saved").is_empty();
    match call(None).await {
        Ok(replayed) if !is_reported && replayed == value => true,
        Err(LockError::UnreadableResult { .. }) if is_reported => false,
        other => panic!("{value:?} replays as {other:?}; reported: {is_reported}"),
    }
}

#[tokio::test]
async fn a_result_is_reported_as_unsaved_if_and_only_if_it_does_not_round_trip() {
    let (locks, mut survivors) = (LockManager::in_memory(), 0);
    for seed in 0..300 {
        let value = generate(&mut Rng::with_seed(seed), 2);
        let survives = serde_json::from_str::<Tree>(&serde_json::to_string(&value).unwrap())
            .is_ok_and(|read| read == value);
        assert_eq!(replays(&locks, value).await, survives, "seed {seed}");
        survivors += u32::from(survives);
    }
    assert!(
        (75..225).contains(&survivors),
        "both outcomes must be frequent: {survivors}"
    );
}

/// `Cow` is exempt from the check, because `Cow::Borrowed` always deserializes as `Cow::Owned`.
#[tokio::test]
async fn a_result_fails_the_round_trip_check_if_its_enum_variant_changes() {
    let locks = LockManager::in_memory();
    assert!(!replays(&locks, State::Refunded { id: 1 }).await);
    assert!(replays(&locks, State::Pending { id: 1 }).await);
    assert!(replays(&locks, Cow::Borrowed("receipt")).await);
    assert!(
        replays(
            &locks,
            serde_json::json!({"a": [1, -1, 1.0, null], "b": null})
        )
        .await
    );
}

#[tokio::test]
async fn a_result_is_replayed_even_if_it_serializes_with_a_random_nonce() {
    #[derive(Clone, Debug, PartialEq, Deserialize)]
    struct Sealed {
        cents: u8,
    }
    impl Serialize for Sealed {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_map([("cents", self.cents.into()), ("nonce", fastrand::u64(..))])
        }
    }
    assert!(replays(&LockManager::in_memory(), Sealed { cents: 7 }).await);
}

#[cfg(feature = "postgres")]
mod postgres {
    use super::*;
    use crate::fixture::Fixture;

    #[distlock::distributed_lock(key = "k", global, idempotent = "1h", skip(store), lease = lease, manager = store.locks)]
    async fn pay(store: &Fixture) -> Result<State, LockError> {
        let (mut client, paid) = (
            crate::stores::postgres::client(&store.url).await,
            State::Paid { id: 1, cents: 2 },
        );
        let transaction = client.transaction().await.unwrap();
        distlock::postgres::save(&transaction, &lease, &paid).await?;
        transaction.commit().await.unwrap();
        Ok(paid)
    }

    #[tokio::test]
    async fn an_unreadable_result_saved_in_a_transaction_causes_an_error_on_retry() {
        let store = Fixture::postgres().await;
        pay(&store).await.unwrap();
        assert!(matches!(
            pay(&store).await,
            Err(LockError::UnreadableResult { .. })
        ));
        assert_eq!(
            crate::idempotency::records::stored(&store.locks, "k").await["result"]["cents"],
            2,
            "the operator can read it"
        );
    }
}
