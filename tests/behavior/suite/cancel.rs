//! Tests that dropped calls leave nothing behind in the store, and that calls that are no longer
//! polled don't block other callers.

use std::future::poll_fn;
use std::task::Poll;

use super::*;

tests![
    a_call_that_is_dropped_before_its_first_poll_sends_no_requests,
    dropping_a_call_at_any_await_point_leaks_nothing,
    dropping_a_waiter_while_the_lock_is_being_released_leaks_nothing,
    dropping_a_waiting_writer_leaks_nothing(Shared),
    dropping_a_call_before_the_store_replies_releases_the_lock,
    aborting_many_concurrent_calls_leaks_nothing,
    dropping_a_call_frees_the_lock_even_if_the_next_waiter_is_not_polled,
    a_waiter_that_is_no_longer_polled_does_not_block_later_waiters(Queue),
    a_multi_key_waiter_that_is_no_longer_polled_does_not_keep_its_first_key_locked(Clock)
];

#[distributed_lock(key = key)]
async fn annotated(key: String) -> Outcome {
    returns(1).await
}

async fn a_call_that_is_dropped_before_its_first_poll_sends_no_requests(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    for mode in cx.modes() {
        drop(mode.of(locks.lock("k")).acquire());
        drop(mode.of(locks.lock("k")).wait(LONG).run(returns(1)));
    }
    drop(locks.scope(annotated("k".to_owned())));
    locks.shutdown(LONG).await;
    assert_eq!(spy.requests(), [""; 0]);
}

/// Drops a call after `steps` steps, and returns whether the call had already finished. Being
/// polled counts as one step, and being woken counts as another.
async fn drop_after(steps: usize, mut call: Work<'_>) -> bool {
    let mut left = steps;
    poll_fn(|context| {
        if left > 0
            && let Poll::Ready(outcome) = call.poll_unpin(context)
        {
            outcome.unwrap();
            return Poll::Ready(true);
        }
        let Some(rest) = left.checked_sub(2) else {
            return Poll::Ready(false);
        };
        left = rest;
        Poll::Pending
    })
    .await
}

async fn dropping_a_call_at_any_await_point_leaks_nothing(cx: &Context) {
    let by_hand = |request: LockRequest| {
        async { request.acquire().await?.release().await.map(|()| 1) }.boxed()
    };
    for steps in 1.. {
        let mut have_ended = drop_after(steps, annotated(steps.to_string()).boxed()).await;
        for mode in cx.modes().into_iter().skip(1) {
            let lock = |name| mode.of(cx.locks.lock(format!("{steps}:{mode:?}:{name}")));
            for call in [
                lock("run").run(returns(1)).boxed(),
                by_hand(lock("try")),
                by_hand(lock("wait").wait(LONG)),
            ] {
                have_ended &= drop_after(steps, call).await;
            }
        }
        if have_ended {
            break;
        }
    }
}

async fn dropping_a_waiter_while_the_lock_is_being_released_leaks_nothing(cx: &Context) {
    let case = async |mode: Mode, count: usize, turn: usize| {
        let held = if mode.is_shared() || !cx.has(Capability::Shared) {
            Write
        } else {
            Read
        };
        for steps in 1..=8 {
            let keys = ["b", "a", "c"].map(|key| format!("{mode:?}:{count}:{turn}:{steps}:{key}"));
            let holder = hold(held.of(cx.other.lock(&keys[0]))).await;
            let call =
                wait_or_retry(mode.of(cx.locks.lock_all(&keys[..count])), turn).run(returns(1));
            let call = start(drop_after(steps, call.boxed()).boxed()).await;
            holder.release().await.unwrap();
            call.await.unwrap();
        }
    };
    for mode in cx.modes().into_iter().skip(1) {
        join_all([
            case(mode, 1, 0),
            case(mode, 1, 1),
            case(mode, 3, 0),
            case(mode, 3, 1),
        ])
        .await;
    }
}

async fn dropping_a_waiting_writer_leaks_nothing(cx: &Context) {
    let reader = hold(Read.of(cx.other.lock("k"))).await;
    let slow = distlock::Backoff::new(Duration::from_millis(2), TTL).unwrap();
    for (steps, turn) in (1..=5).flat_map(|steps| [(steps, 0), (steps, 1)]) {
        assert!(
            !drop_after(
                steps,
                wait_or_retry(cx.locks.lock("k").backoff(slow), turn)
                    .run(returns(1))
                    .boxed()
            )
            .await
        );
    }
    cx.locks.shutdown(LONG).await;
    assert_eq!(cx.entries().await, [("k".to_owned(), Entry::Holder)]);
    drop(hold(Read.of(cx.other.lock("k")).retry(u32::MAX)).await);
    reader.release().await.unwrap();
}

async fn dropping_a_call_before_the_store_replies_releases_the_lock(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    for request in [
        locks.lock("a"),
        locks.lock_all(["a", "b"]).retry(u32::MAX),
        locks.lock_all(["a", "b"]).wait(LONG),
    ] {
        spy.inject(Fault::HoldAnswers);
        poll_until(request.acquire(), cx.until_holders("a", 1)).await;
        spy.heal();
        until("the release", async || cx.entries().await.is_empty()).await;
    }
}

async fn aborting_many_concurrent_calls_leaks_nothing(cx: &Context) {
    let mut calls = tokio::task::JoinSet::new();
    for (turn, mode) in cx.modes().into_iter().cycle().take(48).enumerate() {
        let locks = [&cx.locks, &cx.other][turn / 4 % 2];
        calls.spawn(
            wait_or_retry(mode.of(locks.lock("k")), turn % 3)
                .run(returns(1))
                .boxed(),
        );
    }
    // After this loop, some calls have finished, some hold the lock, and some are waiting.
    for _ in 0..6 {
        calls.join_next().await.unwrap().unwrap().unwrap();
    }
    calls.shutdown().await;
}

async fn dropping_a_call_frees_the_lock_even_if_the_next_waiter_is_not_polled(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let [mut first, mut second] =
        [1, 2].map(|value| locks.lock("k").wait(LONG).run(returns(value)).boxed());
    spy.inject(Fault::HoldAnswers);
    poll_until(&mut first, cx.until_holders("k", 1)).await;
    poll_until(&mut second, async {}).await;
    drop(first);
    spy.heal();
    drop(hold(cx.other.lock("k").wait(LONG)).await);
    second.await.unwrap();
}

async fn a_waiter_that_is_no_longer_polled_does_not_block_later_waiters(cx: &Context) {
    let (stalled, spy) = cx.spied().await;
    let case = async |key: String, mode: Mode, locks: &LockManager, wait: Duration| {
        let holder = hold(cx.other.lock(&key)).await;
        let mut stuck = mode
            .of(stalled.lock(&key))
            .wait(LONG)
            .run(returns(1))
            .boxed();
        poll_until(&mut stuck, spy.until_queued(&key)).await;
        holder.release().await.unwrap();
        let next = if mode == Write && cx.has(Capability::Shared) {
            Read
        } else {
            Write
        };
        until("the next waiter", async || {
            next.of(locks.lock(&key))
                .wait(wait)
                .run(returns(2))
                .await
                .is_ok()
        })
        .await;
        stuck.await.unwrap();
    };
    let remote = cx
        .modes()
        .into_iter()
        .map(|mode| case(format!("{mode:?}"), mode, &cx.other, TTL));
    let local = [TTL, Duration::from_millis(300)]
        .map(|wait| case(format!("{wait:?}"), Plain, &stalled, wait));
    join_all(remote.chain(local)).await;
}

async fn a_multi_key_waiter_that_is_no_longer_polled_does_not_keep_its_first_key_locked(
    cx: &Context,
) {
    let _holder = hold(cx.other.lock("b")).await;
    // Retry the scenario, because on a slow machine `wait` may run out before the call has acquired
    // its first key.
    until("a call to stall with its first key", async || {
        let mut call = cx
            .locks
            .lock_all(["a", "b"])
            .ttl(SHORT_TTL / 8)
            .wait(SHORT_TTL / 8)
            .acquire()
            .boxed();
        tokio::select! {
            _ = &mut call => return false,
            () = cx.until_holders("a", 1) => {}
        }
        drop(hold(cx.other.lock("a").wait(LONG)).await);
        call.await.unwrap_err().is_busy()
    })
    .await;
}
