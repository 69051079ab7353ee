//! Tests read-write locks and semaphores.

use super::*;

tests![
    a_semaphore_admits_only_as_many_holders_as_it_has_permits(Shared),
    a_semaphore_uses_the_lowest_limit_if_its_holders_specify_different_limits(Shared),
    local_callers_send_their_requests_for_a_shared_lock_concurrently(Shared),
    annotated_functions_support_read_locks_and_permits(Shared)
];

async fn a_semaphore_admits_only_as_many_holders_as_it_has_permits(cx: &Context) {
    let permit = |locks: &LockManager| locks.lock("k").permits(3);
    let mut guards = join_all([&cx.locks, &cx.other, &cx.other].map(permit).map(hold)).await;
    for _ in 0..2 {
        assert!(refused(permit(&cx.locks)).await.ends_with(" and 2 others"));
        assert_eq!(cx.holders("k").await, 3);
        guards.remove(0).release().await.unwrap();
        guards.push(hold(permit(&cx.locks)).await);
    }
}

async fn a_semaphore_uses_the_lowest_limit_if_its_holders_specify_different_limits(cx: &Context) {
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

async fn local_callers_send_their_requests_for_a_shared_lock_concurrently(cx: &Context) {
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

async fn annotated_functions_support_read_locks_and_permits(cx: &Context) {
    #[distributed_lock(keys = ["account:<from>", "account:<to>"], mode = read)]
    #[distributed_lock(key = "geocoder", global, permits = permits)]
    async fn report(from: u32, to: u32, permits: u32, work: Work<'static>) -> Outcome {
        work.await
    }
    let calls = join_all(
        [&cx.locks, &cx.other]
            .map(|locks| Call::of(|work| locks.scope(report(1, 2, 2, work)).boxed())),
    )
    .await;
    for key in ["account:1", "account:2", "geocoder"] {
        assert_eq!(cx.holders(key).await, 2, "{key}");
        refused(cx.other.lock(key)).await;
    }
    for permits in [2, 3, 10_000] {
        assert!(
            report(1, 2, permits, pending().boxed())
                .await
                .unwrap_err()
                .is_busy()
        );
    }
    for permits in [0, 10_001] {
        let error = report(1, 2, permits, pending().boxed()).await.unwrap_err();
        assert!(
            matches!(
                error,
                LockError::InvalidOption {
                    option: "permits",
                    ..
                }
            ),
            "{error}"
        );
        assert!(error.to_string().contains("between 1 and 10000"), "{error}");
    }
    for call in calls {
        call.finish().await.unwrap();
    }
}
