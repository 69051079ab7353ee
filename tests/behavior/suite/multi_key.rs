//! Tests that a call for several locks acquires either all of them or none.

use super::*;

tests![
    all_keys_are_held_while_the_function_runs,
    a_multi_key_call_leaves_its_other_keys_free_if_one_key_is_busy,
    a_multi_key_waiter_keeps_the_keys_that_it_has_already_acquired,
    calls_that_list_keys_in_opposite_orders_do_not_deadlock,
    transfers_with_a_hot_key_exclude_each_other,
    acquire_is_retried_after_a_lost_reply
];

async fn holders(cx: &Context) -> Vec<usize> {
    join_all(["a", "b", "c"].map(|key| cx.holders(key))).await
}

async fn all_keys_are_held_while_the_function_runs(cx: &Context) {
    for (mode, turn) in cx
        .modes()
        .into_iter()
        .flat_map(|mode| [(mode, 0), (mode, 1)])
    {
        let all = |locks: &LockManager| {
            wait_or_retry(mode.of(locks.lock_all(["c", "a", "b", "a"])), turn)
        };
        under(all(&cx.locks), async {
            if mode.is_shared() {
                under(all(&cx.other), async {
                    assert_eq!(holders(cx).await, [2; 3]);
                })
                .await;
            }
            assert_eq!(holders(cx).await, [1; 3]);
        })
        .await;
        assert_eq!(holders(cx).await, [0; 3]);
    }
}

async fn a_multi_key_call_leaves_its_other_keys_free_if_one_key_is_busy(cx: &Context) {
    let pairs = cx
        .modes()
        .into_iter()
        .map(|mode| (Write, mode))
        .chain(cx.has(Capability::Shared).then_some((Read, Write)));
    for (held, mode) in pairs {
        let guard = hold(held.of(cx.other.lock("b")).wait(LONG)).await;
        let outcome = mode
            .of(cx.locks.lock_all(["a", "b", "c"]))
            .retry(2)
            .acquire()
            .await;
        let Err(LockError::Busy {
            key,
            holder,
            attempts,
            ..
        }) = outcome
        else {
            panic!("{outcome:?}")
        };
        assert_eq!((key.as_str(), holder.as_str(), attempts), ("b", "other", 3));
        until("the others to be free", async || {
            cx.entries().await == [(key.clone(), Entry::Holder)]
        })
        .await;
        guard.release().await.unwrap();
    }
}

/// On some stores, a rejected multi-key request releases all of its keys, even those that the
/// caller already held. The waiter must end up holding those keys anyway.
async fn a_multi_key_waiter_keeps_the_keys_that_it_has_already_acquired(cx: &Context) {
    for mode in cx.modes() {
        let (locks, spy) = cx.spied().await;
        let first = hold(cx.other.lock("a").wait(LONG)).await;
        let last = hold(cx.other.lock("c").wait(LONG)).await;
        let call = waiter(mode.of(locks.lock_all(["a", "b", "c"]))).await;
        until("the first refusal", async || spy.request_count() > 1).await;

        first.release().await.unwrap();
        cx.until_holders("b", 1).await;
        cx.until_holders("a", 1).await;
        assert!(!call.is_finished());

        last.release().await.unwrap();
        let guard = call.await.unwrap();
        cx.until_holders("c", 1).await;
        guard.release().await.unwrap();
        until("the releases", async || holders(cx).await == [0; 3]).await;
    }
}

async fn calls_that_list_keys_in_opposite_orders_do_not_deadlock(cx: &Context) {
    #[distributed_lock(keys = ["<from>", "<to>"], wait = LONG)]
    async fn transfer(from: &str, to: &str) -> Outcome {
        returns(1).await
    }
    for mode in cx.modes().repeat(2) {
        let calls = [
            transfer("x", "y").boxed(),
            transfer("x", "x").boxed(),
            cx.other.scope(transfer("y", "x")).boxed(),
            mode.of(cx.locks.lock_all(["y", "x"]))
                .wait(LONG)
                .run(returns(1))
                .boxed(),
            mode.of(cx.other.lock_all(["z", "x", "y"]))
                .wait(LONG)
                .run(returns(1))
                .boxed(),
        ];
        futures_util::future::try_join_all(calls).await.unwrap();
    }
}

/// The other keys sort before and after the hot key, and some transfers have the same one.
async fn transfers_with_a_hot_key_exclude_each_other(cx: &Context) {
    let in_use = std::sync::Mutex::new(std::collections::BTreeSet::new());
    let transfer = async |locks: &LockManager, keys: &[&'static str]| {
        let work = async {
            assert!(keys.iter().all(|key| in_use.lock().unwrap().insert(*key)));
            sleep(Duration::from_millis(2)).await;
            in_use.lock().unwrap().retain(|key| !keys.contains(key));
        };
        under(locks.lock_all(keys.iter().copied()).wait(LONG), work).await;
    };

    let all: [&[&str]; 9] = [
        &["m"],
        &["a", "m"],
        &["m", "x"],
        &["b", "m", "y"],
        &["a", "m"],
        &["m", "x"],
        &["c", "m"],
        &["x"],
        &["m", "z"],
    ];
    for _ in 0..3 {
        let of = |locks| join_all(all.map(|keys| transfer(locks, keys)));
        tokio::join!(of(&cx.locks), of(&cx.other));
    }
    until("the releases", async || holders(cx).await == [0; 3]).await;
}

async fn acquire_is_retried_after_a_lost_reply(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    for turn in 0..2 {
        spy.inject(Fault::DropNextAnswer);
        under(wait_or_retry(locks.lock_all(["a", "b"]), turn), async {
            assert_eq!(holders(cx).await, [1, 1, 0]);
        })
        .await;
    }
}
