//! Tests that locks stay held while work continues after its call was dropped or has returned. This
//! happens with `on_drop = finish` and with `Lease::spawn_blocking`.

use distlock::OnDrop;

use super::*;

tests![
    a_dropped_call_finishes_in_the_background_and_saves_its_result(Results),
    a_call_that_is_dropped_while_waiting_for_its_lock_is_cancelled,
    outer_locks_stay_held_while_a_nested_call_finishes_in_the_background(Results),
    outer_call_does_not_wait_for_a_nested_call_that_is_finishing_in_the_background(Results),
    shutdown_waits_for_a_call_that_is_finishing_in_the_background(Results),
    a_running_blocking_closure_keeps_its_locks_even_after_the_call_has_been_dropped,
    blocking_closure_can_acquire_locks_during_a_shutdown,
    result_is_saved_while_a_blocking_closure_is_still_running(Results)
];

#[distributed_lock(key = key, wait = LONG, idempotent = "1h", skip(work), on_drop = finish)]
async fn charge(key: &'static str, work: Work<'static>) -> Outcome {
    work.await
}

async fn a_dropped_call_finishes_in_the_background_and_saves_its_result(cx: &Context) {
    let body = Body::default();
    poll_until(charge("k", body.returns(1)), body.started()).await;
    assert!(cx.holders("k").await == 1 && body.is_running());
    body.finish();
    assert_eq!(cx.other.scope(charge("k", returns(2))).await.unwrap(), 1);
}

async fn a_call_that_is_dropped_while_waiting_for_its_lock_is_cancelled(cx: &Context) {
    let (_holder, (sender, mut receiver)) = (hold(cx.other.lock("k")).await, oneshot::channel());
    let work = async move { Ok::<_, LockError>(sender.send(())) };
    assert!(
        cx.locks
            .lock("k")
            .wait(LONG)
            .on_drop(OnDrop::Finish)
            .run(work)
            .now_or_never()
            .is_none()
    );
    assert_eq!(
        receiver.try_recv(),
        Err(oneshot::error::TryRecvError::Closed),
        "the work is dropped with its call"
    );
}

async fn outer_locks_stay_held_while_a_nested_call_finishes_in_the_background(cx: &Context) {
    let body = Body::default();
    let nested = under(cx.locks.lock("k"), charge("k", body.returns(1)).map(drop));
    poll_until(under(cx.locks.lock("account"), nested), body.started()).await;
    assert_eq!([cx.holders("account").await, cx.holders("k").await], [1, 1]);
    body.finish();
    assert_eq!(cx.other.scope(charge("k", returns(2))).await.unwrap(), 1);
}

async fn outer_call_does_not_wait_for_a_nested_call_that_is_finishing_in_the_background(
    cx: &Context,
) {
    let body = Body::default();
    under(
        cx.locks.lock("k"),
        poll_until(charge("k", body.returns(1)), body.started()),
    )
    .await;
    assert_eq!(cx.holders("k").await, 1);
    body.finish();
    assert_eq!(charge("k", returns(2)).await.unwrap(), 1);
}

async fn shutdown_waits_for_a_call_that_is_finishing_in_the_background(cx: &Context) {
    let body = Body::default();
    // This call acquires a second lock after it has been dropped and the shutdown has begun. That
    // must still be allowed.
    poll_until(
        charge(
            "k",
            body.returns(1)
                .then(|_| charge("ledger", returns(7)))
                .boxed(),
        ),
        body.started(),
    )
    .await;
    let mut shutdown = cx.locks.shutdown(LONG).boxed();
    poll_until(&mut shutdown, yield_now()).await;
    assert!(matches!(
        charge("new", returns(1)).await,
        Err(LockError::ShuttingDown)
    ));
    body.finish();
    shutdown.await;
    assert_eq!(cx.holders("k").await, 0);
    assert_eq!(cx.other.scope(charge("k", returns(2))).await.unwrap(), 7);
}

/// Runs `work` in a blocking closure under `lease`. The closure has a timeout, because the runtime
/// waits for blocking closures when it shuts down, so a failed test would otherwise hang.
fn block(lease: &Lease, work: Work<'static>) -> Work<'static> {
    let runtime = tokio::runtime::Handle::current();
    lease
        .spawn_blocking(move || {
            runtime
                .block_on(tokio::time::timeout(LONG, work))
                .unwrap()
                .unwrap()
        })
        .boxed()
}

async fn a_running_blocking_closure_keeps_its_locks_even_after_the_call_has_been_dropped(
    cx: &Context,
) {
    #[distributed_lock(key = "outer", global)]
    #[distributed_lock(key = "k", global, lease = lease)]
    async fn render(work: Work<'static>) -> Outcome {
        block(&lease, work).await
    }
    let body = Body::default();
    poll_until(render(body.returns(1)), body.started()).await;
    let mut shutdown = cx.locks.shutdown(LONG).boxed();
    // Check that the shutdown keeps waiting. If the blocking closure didn't keep both locks held,
    // the shutdown would return as soon as they were released.
    poll_until(&mut shutdown, sleep(Duration::from_millis(200))).await;
    assert_eq!([cx.holders("outer").await, cx.holders("k").await], [1, 1]);
    body.finish();
    shutdown.await;
    assert_eq!([cx.holders("outer").await, cx.holders("k").await], [0, 0]);
}

async fn blocking_closure_can_acquire_locks_during_a_shutdown(cx: &Context) {
    let guard = hold(cx.locks.lock("k")).await;
    let mut shutdown = cx.locks.shutdown(LONG).boxed();
    poll_until(&mut shutdown, yield_now()).await;
    let closure = block(
        guard.lease(),
        cx.locks.lock("further").run(returns(7)).boxed(),
    );
    drop(guard);
    assert_eq!(closure.await.unwrap(), 7);
    shutdown.await;
}

async fn result_is_saved_while_a_blocking_closure_is_still_running(cx: &Context) {
    #[distributed_lock(key = "k", global, idempotent = "1h", skip(receipt, work), lease = lease)]
    async fn begin(work: Work<'static>, receipt: u32) -> Outcome {
        drop(block(&lease, work));
        Ok(receipt)
    }
    let body = Body::default();
    assert_eq!(begin(body.returns(0), 1).await.unwrap(), 1);
    assert_eq!(cx.other.scope(begin(returns(0), 2)).await.unwrap(), 1);
    assert_eq!(cx.holders("k").await, 1);
    body.finish();
}
