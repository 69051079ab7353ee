//! Tests what happens when a lock expires in the store while its holder is still working. A call's
//! *body* is the code that runs under the lock.

use super::*;

tests![
    the_function_is_cancelled_when_a_renewal_finds_the_lock_gone,
    annotated_functions_respect_the_on_lost_option,
    a_multi_key_call_that_loses_one_key_releases_its_other_keys(Clock),
    a_nested_function_is_cancelled_when_the_lock_is_lost(Clock),
    a_call_fails_if_its_release_finds_that_the_lock_was_lost,
    stale_release_does_not_free_the_next_holders_lock,
    expired_holder_does_not_release_the_next_holders_lock(Clock)
];

async fn the_function_is_cancelled_when_a_renewal_finds_the_lock_gone(cx: &Context) {
    let case = async |mode: Mode, has_successor: bool| {
        let key = format!("{mode:?}:{has_successor}");
        let request = || mode.of(cx.locks.lock(&key)).ttl(GATE_TTL).wait(LONG);
        let calls =
            join_all((0..=usize::from(mode.is_shared())).map(|_| Call::start(request()))).await;
        cx.expire(&key).await;
        let successor = if has_successor {
            Some(hold(cx.other.lock(&key)).await)
        } else {
            None
        };
        for call in calls {
            assert_eq!(lost(call.ended().await), LostReason::Gone, "{key}");
        }
        assert_eq!(cx.holders(&key).await, usize::from(has_successor), "{key}");
        if let Some(successor) = successor {
            let busy = cx.other.lock(&key).acquire().await;
            assert!(
                matches!(busy, Err(LockError::Busy { remaining, .. }) if remaining > GATE_TTL),
                "{busy:?}"
            );
            successor.release().await.unwrap();
        }
    };
    join_all(
        cx.modes()
            .into_iter()
            .flat_map(|mode| [case(mode, false), case(mode, true)]),
    )
    .await;
}

async fn annotated_functions_respect_the_on_lost_option(cx: &Context) {
    #[distributed_lock(key = key, ttl = SHORT_TTL)]
    async fn stops(cx: &Context, key: &str) -> Outcome {
        cx.expire(key).await;
        pending().await
    }
    #[distributed_lock(key = key, ttl = SHORT_TTL, on_lost = finish, lease = lease)]
    async fn finishes(cx: &Context, key: &str) -> Result<LostReason, LockError> {
        cx.expire(key).await;
        let reason = lease.lost().await;
        assert!(!lease.is_held() && lease.ensure_held().unwrap_err().is_lost());
        yield_now().await;
        Ok(reason)
    }
    let (stopped, finished) = tokio::join!(stops(cx, "a"), finishes(cx, "b"));
    assert_eq!([lost(stopped), finished.unwrap()], [LostReason::Gone; 2]);
}

async fn a_multi_key_call_that_loses_one_key_releases_its_other_keys(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let case = async |mode: Mode| {
        let keys = ["a", "b", "c"].map(|key| format!("{mode:?}:{key}"));
        let call = Call::start(mode.of(locks.lock_all(&keys)).ttl(SHORT_TTL)).await;
        let next = waiter(mode.of(cx.other.lock(&keys[2]))).await;
        cx.expire(&keys[1]).await;
        let outcome = call.ended().await;
        assert!(
            matches!(&outcome, Err(LockError::Lost { key, .. }) if *key == keys[1]),
            "{outcome:?}"
        );
        tokio::join!(spy.until_released(&keys[0]), spy.until_released(&keys[2]));
        next.await.unwrap().release().await.unwrap();
    };
    join_all(cx.modes().into_iter().map(case)).await;
}

async fn a_nested_function_is_cancelled_when_the_lock_is_lost(cx: &Context) {
    let case = async |outer: Mode, inner: Mode| {
        let key = format!("{outer:?}:{inner:?}");
        under(
            outer
                .of(cx.locks.lock(&key))
                .ttl(SHORT_TTL)
                .on_lost(OnLost::Finish),
            async {
                let nested = || inner.of(cx.locks.lock(&key));
                lost(tokio::join!(nested().run(pending().boxed() as Work<'_>), cx.expire(&key)).0);
                // A nested function must not start if its lock is already known to be lost.
                lost(nested().on_lost(OnLost::Finish).run(returns(1)).await);
            },
        )
        .await;
    };
    let moved = async {
        let call = cx.locks.lock("k").ttl(SHORT_TTL).run(async {
            let mut nested = cx.locks.lock("k").run(Body::default().returns(1)).boxed();
            poll_until(&mut nested, yield_now()).await;
            // Move the nested call to another task. The outer call must still be woken when the
            // lock is lost.
            tokio::spawn(nested);
            cx.expire("k").await;
            pending::<Outcome>().await
        });
        lost(call.await);
    };
    let pairs = [(Plain, Plain), (Write, Read), (Read, Read)]
        .into_iter()
        .filter(|(_, inner)| cx.modes().contains(inner));
    tokio::join!(
        join_all(pairs.map(|(outer, inner)| case(outer, inner))),
        moved
    );
}

/// Also checks that with `OnLost::Finish`, the call returns the function's result instead of
/// failing.
async fn a_call_fails_if_its_release_finds_that_the_lock_was_lost(cx: &Context) {
    for mode in cx.modes() {
        let end = async |on_lost, outcome: Outcome| {
            let work = cx.expire("k").map(|()| outcome);
            mode.of(cx.locks.lock("k"))
                .wait(LONG)
                .on_lost(on_lost)
                .run(work)
                .await
        };
        assert_eq!(lost(end(OnLost::Cancel, Ok(7)).await), LostReason::Gone);
        assert_eq!(end(OnLost::Finish, Ok(7)).await.unwrap(), 7);
        let failed = end(OnLost::Cancel, Err(LockError::NotInstalled)).await;
        assert!(
            matches!(failed, Err(LockError::NotInstalled)),
            "the body's own error stays: {failed:?}"
        );
    }
}

async fn stale_release_does_not_free_the_next_holders_lock(cx: &Context) {
    for ours in cx.modes() {
        for theirs in cx.modes() {
            let key = format!("{ours:?}:{theirs:?}");
            let guard = hold(ours.of(cx.locks.lock(&key))).await;
            cx.expire(&key).await;
            let successor = hold(theirs.of(cx.other.lock(&key)).wait(LONG)).await;
            assert_eq!(lost(guard.release().await), LostReason::Gone, "{key}");
            successor.release().await.unwrap();
        }
    }
}

async fn expired_holder_does_not_release_the_next_holders_lock(cx: &Context) {
    let lock = |key| {
        cx.locks
            .lock(key)
            .ttl(SHORT_TTL / 4)
            .watchdog(false)
            .wait(LONG)
            .on_lost(OnLost::Finish)
    };
    let (released, dropped, kept) = (
        hold(lock("a")).await,
        hold(lock("b")).await,
        hold(lock("kept")).await,
    );
    let succeeds = Call::start(lock("c")).await;
    let fails = Call::of(|work| {
        lock("d")
            .run(work.map(|_| Err(LockError::NotInstalled)).boxed())
            .boxed()
    })
    .await;
    let successor = hold(cx.other.lock_all(["a", "b", "c", "d"]).wait(LONG)).await;
    assert!(!released.lease().is_held());
    let error = released.release().await.unwrap_err();
    assert!(
        error.is_lost() && !error.is_busy() && error.to_string().contains("`a` was lost"),
        "{error}"
    );
    assert_eq!(succeeds.finish().await.unwrap(), 7);
    assert!(matches!(fails.finish().await, Err(LockError::NotInstalled)));
    // `kept` has expired, but its guard still exists. That guard must not stop the same lock
    // manager from acquiring the key again.
    drop((hold(cx.locks.lock("kept").wait(LONG)).await, kept, dropped));
    cx.locks.shutdown(LONG).await;
    successor.release().await.unwrap();
}
