//! Tests nested calls that need more than the outer call provides: extra keys, a fencing token or a
//! saved result.

use super::fencing::token_of;
use super::*;

tests![
    additional_keys_locked_by_a_nested_call_are_released_when_it_returns,
    the_outer_lock_stays_held_if_a_nested_call_cannot_acquire_another_key,
    a_nested_call_can_lock_two_keys_that_are_held_by_different_outer_calls(Fencing),
    fencing_tokens_increase_across_nested_calls(Fencing),
    a_nested_call_cannot_get_a_fencing_token_for_a_lost_lock(Fencing),
    nested_result_is_saved_whether_or_not_the_outer_call_holds_its_key(Results)
];

async fn additional_keys_locked_by_a_nested_call_are_released_when_it_returns(cx: &Context) {
    let holders = || join_all(["a", "b", "c"].map(|key| cx.holders(key)));
    under(cx.locks.lock("b"), async {
        under(cx.locks.lock_all(["a", "b", "c"]), async {
            assert_eq!(holders().await, [1, 1, 1]);
        })
        .await;
        assert_eq!(holders().await, [0, 1, 0]);
    })
    .await;
}

async fn the_outer_lock_stays_held_if_a_nested_call_cannot_acquire_another_key(cx: &Context) {
    let _holder = hold(cx.other.lock("a")).await;
    under(cx.locks.lock("b"), async {
        let nested = cx.locks.lock_all(["a", "b"]).run(returns(1)).await;
        assert!(
            matches!(&nested, Err(LockError::Busy { key, .. }) if key == "a"),
            "{nested:?}"
        );
        assert_eq!(cx.holders("b").await, 1);
    })
    .await;
}

async fn a_nested_call_can_lock_two_keys_that_are_held_by_different_outer_calls(cx: &Context) {
    let mut token = 0;
    under(
        cx.locks.lock("a"),
        under(cx.locks.lock("b"), async {
            token = token_of(&cx.locks, &["a", "b"]).await;
        }),
    )
    .await;
    assert!(token_of(&cx.other, &["a"]).await > token);
}

async fn fencing_tokens_increase_across_nested_calls(cx: &Context) {
    let mut last = token_of(&cx.other, &["a", "b"]).await;
    under(cx.locks.lock("b").wait(LONG), async {
        for keys in [&["b"][..], &["a", "b"]] {
            let token = token_of(&cx.locks, keys).await;
            assert!(token > last, "{token} after {last}");
            assert_eq!(token_of(&cx.locks, &["b"]).await, token);
            last = token;
        }
    })
    .await;
    for key in ["a", "b"] {
        assert!(token_of(&cx.other, &[key]).await > last);
    }
}

async fn a_nested_call_cannot_get_a_fencing_token_for_a_lost_lock(cx: &Context) {
    under(cx.locks.lock("k").on_lost(OnLost::Finish), async {
        cx.expire("k").await;
        let _successor = hold(cx.other.lock("k").wait(LONG)).await;
        assert_eq!(
            lost(cx.locks.lock("k").fencing_token(true).run(returns(1)).await),
            LostReason::Gone
        );
    })
    .await;
}

async fn nested_result_is_saved_whether_or_not_the_outer_call_holds_its_key(cx: &Context) {
    for keys in [["held", "added"], ["added", "held"]] {
        under(cx.locks.lock("held").wait(LONG), async {
            for receipt in [1, 2] {
                assert_eq!(
                    pay(cx.locks.lock_all(keys), returns(receipt))
                        .await
                        .unwrap(),
                    1
                );
            }
        })
        .await;
        assert_eq!(pay(cx.other.lock_all(keys), returns(3)).await.unwrap(), 1);
        cx.until_holders("added", 0).await;
    }
}
