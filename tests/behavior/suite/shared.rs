//! Read-write locks and semaphores.

use super::*;

tests![
    writer_is_told_of_readers(Shared),
    holders_release_separately(Shared),
    permits_limit_holders(Shared),
    smallest_limit_counts(Shared),
    limit_ends_with_its_last_holder(Shared),
    local_callers_ask_concurrently(Shared),
    annotated(Shared)
];

async fn writer_is_told_of_readers(cx: &Context) {
    let _longest = hold(Read.of(cx.locks.lock("k")).ttl(2 * TTL)).await;
    assert_eq!(refused(cx.other.lock("k")).await, "ours");
    let _readers = join_all((0..4).map(|_| hold(Read.of(cx.other.lock("k")).wait(LONG)))).await;
    assert_eq!(cx.holders("k").await, 5);
    let error = cx.other.lock("k").acquire().await.unwrap_err();
    let LockError::Busy { holder, remaining, attempts, .. } = error else { panic!("{error}") };
    assert_eq!((holder.as_str(), attempts), ("ours and 4 others", 1));
    assert!(remaining > TTL && remaining <= 2 * TTL, "not the longest lease: {remaining:?}");
}

async fn holders_release_separately(cx: &Context) {
    for mode in Mode::SHARED {
        let kept = hold(mode.of(cx.locks.lock("k"))).await;
        hold(mode.of(cx.locks.lock("k"))).await.release().await.unwrap();
        assert_eq!(cx.holders("k").await, 1);
        drop(hold(mode.of(cx.locks.lock("k")).wait(LONG)).await);
        cx.until_holders("k", 1).await;
        assert_eq!(refused(cx.other.lock("k")).await, "ours");
        kept.release().await.unwrap();
    }
}

async fn permits_limit_holders(cx: &Context) {
    let permit = |locks: &LockManager| locks.lock("k").permits(3);
    let mut guards = join_all([&cx.locks, &cx.other, &cx.other].map(permit).map(hold)).await;
    for _ in 0..2 {
        assert!(refused(permit(&cx.locks)).await.ends_with(" and 2 others"));
        assert_eq!(cx.holders("k").await, 3);
        guards.remove(0).release().await.unwrap();
        guards.push(hold(permit(&cx.locks)).await);
    }
}

async fn smallest_limit_counts(cx: &Context) {
    let table: [(&[u32], u32, bool); 10] = [
        (&[5, 5], 5, true),
        (&[5, 5], 3, true),
        (&[5, 5], 2, false),
        (&[5, 5], 1, false),
        (&[2], 5, true),
        (&[2, 5], 5, false),
        (&[5, 2], 10_000, false),
        (&[10_000], 1, false),
        (&[1], 10_000, false),
        (&[10_000, 3], 9_999, true),
    ];
    for (held, asked, is_granted) in table {
        let permit = |permits| cx.locks.lock(format!("{held:?}:{asked}")).permits(permits);
        let _holders = join_all(held.iter().copied().map(permit).map(hold)).await;
        assert_eq!(permit(asked).acquire().await.is_ok(), is_granted, "{asked} beside {held:?}");
    }
}

async fn limit_ends_with_its_last_holder(cx: &Context) {
    let permit = |permits| cx.locks.lock("k").permits(permits);
    let mut large = Vec::new();
    for small in [hold(permit(2)).await, hold(permit(2)).await] {
        refused(permit(3)).await;
        small.release().await.unwrap();
        large.push(hold(permit(3)).await);
    }
    large.push(hold(permit(3)).await);
    refused(permit(3)).await;
}

async fn local_callers_ask_concurrently(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    spy.inject(Fault::HoldAnswers);
    let mut calls = Vec::new();
    for mode in [Read, Permits(5)].repeat(5) {
        calls.push(waiter(mode.of(locks.lock(format!("{mode:?}")))).await);
    }
    assert_eq!(spy.requests().len(), 10);
    spy.heal();
    assert!(join_all(calls).await.iter().all(Result::is_ok));
}

async fn annotated(cx: &Context) {
    #[distributed_lock(keys = ["account:<from>", "account:<to>"], mode = read)]
    #[distributed_lock(key = "geocoder", global, permits = permits)]
    async fn report(from: u32, to: u32, permits: u32, work: Work<'static>) -> Outcome {
        work.await
    }
    let calls =
        join_all([&cx.locks, &cx.other].map(|locks| Call::of(|work| locks.scope(report(1, 2, 2, work)).boxed()))).await;
    for key in ["account:1", "account:2", "geocoder"] {
        assert_eq!(cx.holders(key).await, 2, "{key}");
        refused(cx.other.lock(key)).await;
    }
    for permits in [2, 3, 10_000] {
        assert!(report(1, 2, permits, pending().boxed()).await.unwrap_err().is_busy());
    }
    for permits in [0, 10_001] {
        let error = report(1, 2, permits, pending().boxed()).await.unwrap_err();
        assert!(matches!(error, LockError::InvalidOption { option: "permits", .. }), "{error}");
        assert!(error.to_string().contains("from 1 to 10000"), "{error}");
    }
    for call in calls {
        call.finish().await.unwrap();
    }
}
