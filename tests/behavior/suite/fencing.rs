//! Tests that fencing tokens always increase, no matter how a lock changes hands.

use distlock::__private::lock_token;
use distlock::LockGuard;

use super::*;

tests![
    tokens_increase_after_release_and_expiry(Fencing),
    tokens_increase_when_callers_contend_for_the_lock(Fencing),
    tokens_increase_when_the_lock_is_handed_to_a_waiter_in_the_same_process(Fencing),
    a_waiter_does_not_inherit_a_fencing_token_that_it_did_not_request(Fencing),
    nested_call_reuses_the_outer_token(Fencing),
    a_call_that_waited_receives_a_fresh_token_and_lease(Fencing),
    a_multi_key_fencing_token_is_higher_than_the_last_token_of_each_key(Fencing, Proxies)
];

/// Acquires and releases locks, and returns their fencing token.
#[distributed_lock(keys = keys, manager = locks, wait = LONG, fencing_token = token, lease = lease, or_else = |error| panic!("{error}"))]
pub(super) async fn token_of(locks: &LockManager, keys: &[&str]) -> u64 {
    assert_eq!(lease.fencing_token(), Some(token));
    token.get()
}

fn token(guard: &LockGuard) -> u64 {
    guard.lease().fencing_token().unwrap().get()
}

#[track_caller]
fn assert_rising(tokens: &[u64]) {
    assert!(
        tokens.is_sorted_by(|earlier, later| earlier < later),
        "{tokens:?}"
    );
}

async fn tokens_increase_after_release_and_expiry(cx: &Context) {
    let mut tokens = vec![token_of(&cx.other, &["k"]).await];
    let expired = hold(cx.locks.lock("k").fencing_token(true)).await;
    cx.expire("k").await;
    tokens.extend([token(&expired), token_of(&cx.other, &["k"]).await]);
    drop(expired);
    for mode in cx.modes() {
        let unfenced = hold(mode.of(cx.other.lock("k")).wait(LONG)).await;
        assert_eq!(unfenced.lease().fencing_token(), None);
        refused(cx.locks.lock("k").fencing_token(true)).await;
        unfenced.release().await.unwrap();
        tokens.push(token_of(&cx.locks, &["k"]).await);
    }
    assert_rising(&tokens);
}

async fn tokens_increase_when_callers_contend_for_the_lock(cx: &Context) {
    let tokens = RefCell::new(Vec::new());
    let caller = async |number: usize| {
        for _ in 0..10 {
            let guard = hold(wait_or_retry(
                [&cx.locks, &cx.other][number / 3]
                    .lock("k")
                    .fencing_token(true),
                number % 3,
            ))
            .await;
            tokens.borrow_mut().push(token(&guard));
            yield_now().await;
            guard.release().await.unwrap();
        }
    };
    join_all((0..6).map(caller)).await;
    assert_rising(&tokens.take());
}

async fn tokens_increase_when_the_lock_is_handed_to_a_waiter_in_the_same_process(cx: &Context) {
    for keys in [&["k"][..], &["k", "l"]] {
        let first = hold(
            cx.locks
                .lock_all(keys.to_vec())
                .wait(LONG)
                .fencing_token(true),
        )
        .await;
        let mut tokens = vec![token(&first)];
        // The second caller doesn't request a fencing token, but its nested call does.
        let mut second = under(cx.locks.lock("k").wait(LONG), async {
            tokens.push(token_of(&cx.locks, &["k"]).await);
        })
        .boxed_local();
        poll_until(&mut second, yield_now()).await;
        let third = waiter(cx.locks.lock("k").fencing_token(true)).await;
        first.release().await.unwrap();
        second.await;
        let third = third.await.unwrap();
        tokens.push(token(&third));
        drop(third);
        tokens.push(token_of(&cx.other, &["k"]).await);
        assert_rising(&tokens);
    }
}

/// A call that waits for `a` and `b` must not inherit the fencing token of the previous holder of
/// `a`, because that token may be lower than the last token issued for `b`.
async fn a_waiter_does_not_inherit_a_fencing_token_that_it_did_not_request(cx: &Context) {
    let first = hold(cx.locks.lock("a").fencing_token(true).wait(LONG)).await;
    let both = waiter(cx.locks.lock_all(["a", "b"])).await;
    drop(first);
    assert_eq!(both.await.unwrap().lease().fencing_token(), None);
}

async fn nested_call_reuses_the_outer_token(cx: &Context) {
    #[distributed_lock(key = "k", global, fencing_token = token)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        assert_eq!(
            [token_of(locks, &["k"]).await, token_of(locks, &["k"]).await],
            [token.get(); 2]
        );
        Ok(())
    }
    outer(&cx.locks).await.unwrap();
}

async fn a_call_that_waited_receives_a_fresh_token_and_lease(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    for (turn, keys) in [&["a"][..], &["a"], &["a", "b"], &["a", "b"]]
        .into_iter()
        .enumerate()
    {
        let holder = hold(cx.other.lock("a").fencing_token(true).wait(LONG)).await;
        let (last, before) = (token(&holder), spy.requests().len());
        let call = tokio::spawn(hold(wait_or_retry(
            locks.lock_all(keys.to_vec()).fencing_token(true),
            turn,
        )));
        until("a refusal", async || {
            spy.requests().len() > before + 1 || cx.count("a", Entry::Waiter).await > 0
        })
        .await;
        drop(holder);
        let guard = call.await.unwrap();
        assert!(
            token(&guard) > last
                && guard.lease().remaining() > LONG
                && lock_token(guard.lease()).len() == 36
        );
        guard.release().await.unwrap();
    }
}

/// Sets a key's fencing counter hours ahead of the clock. Tokens are normally based on the clock,
/// which would hide a bug that ignores the counter.
async fn a_multi_key_fencing_token_is_higher_than_the_last_token_of_each_key(cx: &Context) {
    let mut tokens = vec![token_of(&cx.locks, &["b"]).await];
    for turn in 0..2 {
        let ahead = tokens.last().unwrap() + 3_600_000_000;
        cx.servers()
            .set_last_fencing_token(&cx.namespace, "b", ahead)
            .await;
        tokens.push(ahead);

        tokens.push(token(
            &hold(wait_or_retry(
                cx.locks.lock_all(["a", "b", "c"]).fencing_token(true),
                turn,
            ))
            .await,
        ));

        tokens.push(token_of(&cx.manager().await, &["a"]).await);
    }
    assert_rising(&tokens);
}
