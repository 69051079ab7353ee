//! Tests nested calls for a lock that the outer call already holds.

use super::*;

tests![
    nested_call_uses_the_outer_lease,
    a_nested_call_in_a_conflicting_lock_mode_is_rejected_without_querying_the_store,
    non_reentrant_function_reports_a_deadlock_when_nested,
    two_readers_that_upgrade_to_a_write_lock_both_fail(Shared),
    a_nested_reader_does_not_queue_behind_a_waiting_writer(Shared, Queue),
    concurrent_nested_calls_exclude_each_other,
    concurrent_nested_calls_in_a_shared_mode_both_finish(Shared),
    spawned_tasks_and_other_managers_do_not_inherit_the_lock,
    nested_call_stops_when_the_outer_call_returns
];

#[distributed_lock(key = "k", global, lease = lease)]
async fn recurse(depth: u32) -> Result<Lease, LockError> {
    if depth > 0 {
        let inner = Box::pin(recurse(depth - 1)).await?;
        assert!(
            !inner.is_held()
                && inner
                    .ensure_held()
                    .unwrap_err()
                    .to_string()
                    .contains("released")
        );
    }
    assert!(lease.is_held() && lease.remaining() > LONG);
    Ok(lease)
}

async fn nested_call_uses_the_outer_lease(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    locks.scope(recurse(2)).await.unwrap();
    assert_eq!(spy.requests(), ["acquire", "release"]);
}

fn verdict<T>(outcome: Result<T, LockError>) -> &'static str {
    let Err(error) = outcome else { return "passes" };
    assert!(error.to_string().contains("`k`"), "{error}");
    match error {
        LockError::UpgradeNotSupported { .. } => "upgrade",
        LockError::WouldDeadlock { .. } => "deadlock",
        error => panic!("{error}"),
    }
}

async fn a_nested_call_in_a_conflicting_lock_mode_is_rejected_without_querying_the_store(
    cx: &Context,
) {
    let (locks, spy) = cx.spied().await;
    for outer in cx.modes() {
        under(outer.of(locks.lock("k")), async {
            let before = spy.requests();
            for inner in cx.modes() {
                let (lock, case) = (
                    || inner.of(locks.lock("k")),
                    format!("{inner:?} in {outer:?}"),
                );
                let refusal = if outer.is_shared() && !inner.is_shared() {
                    "upgrade"
                } else {
                    "deadlock"
                };
                let expected = if !outer.is_shared() || inner == outer {
                    "passes"
                } else {
                    refusal
                };
                for request in [lock(), lock().wait(TTL), lock().retry(u32::MAX)] {
                    assert_eq!(verdict(request.run(returns(1)).await), expected, "{case}");
                }
                assert_eq!(
                    verdict(lock().wait(TTL).reentrant(false).run(returns(1)).await),
                    refusal,
                    "{case}"
                );
                assert_eq!(
                    verdict(lock().wait(TTL).acquire().await),
                    refusal,
                    "a guard for {case}"
                );
            }
            if outer.is_shared() {
                for request in [
                    locks.lock_all(["a", "k"]),
                    locks.lock_all(["k", "z"]).wait(TTL),
                ] {
                    assert_eq!(verdict(request.run(returns(1)).await), "upgrade");
                }
                assert_ne!(
                    verdict(locks.lock("k").permits(1).run(returns(1)).await),
                    "passes",
                    "a smaller limit"
                );
            }
            assert_eq!(spy.requests(), before);
        })
        .await;
    }
}

async fn non_reentrant_function_reports_a_deadlock_when_nested(cx: &Context) {
    #[distributed_lock(key = key, reentrant = false)]
    async fn once(key: &str) -> Outcome {
        Ok(1)
    }
    under(cx.locks.lock("k"), async {
        assert_eq!(
            [once("k").await, once("l").await].map(verdict),
            ["deadlock", "passes"]
        );
    })
    .await;
}

async fn two_readers_that_upgrade_to_a_write_lock_both_fail(cx: &Context) {
    #[distributed_lock(key = key, mode = write, wait = TTL)]
    async fn write(key: &str) -> Outcome {
        Ok(1)
    }
    #[distributed_lock(key = key, mode = read)]
    async fn upgrade(key: &str, both: &Barrier) -> Outcome {
        both.wait().await;
        let outcome = write(key).await;
        both.wait().await;
        outcome
    }
    let both = Barrier::new(2);
    for second in [&cx.locks, &cx.other] {
        let (one, other) = tokio::join!(upgrade("k", &both), second.scope(upgrade("k", &both)));
        assert_eq!([one, other].map(verdict), ["upgrade"; 2]);
    }
    // Nesting a write lock, a read lock and another write lock must not be reported as a deadlock.
    let reader = Read.of(cx.locks.lock("k")).run(write("k").boxed());
    assert_ne!(
        verdict(cx.locks.lock("k").run(reader.boxed()).await),
        "deadlock"
    );
}

async fn a_nested_reader_does_not_queue_behind_a_waiting_writer(cx: &Context) {
    let mut writer = None;
    under(Read.of(cx.locks.lock("k")), async {
        writer = Some(waiter(cx.other.lock("k")).await);
        cx.until_waiters("k", 1).await;
        under(Read.of(cx.locks.lock("k")), async {
            assert_eq!(cx.holders("k").await, 1);
        })
        .await;
    })
    .await;
    drop(writer.unwrap().await.unwrap());
}

async fn concurrent_nested_calls_exclude_each_other(cx: &Context) {
    let is_inside = Cell::new(false);
    let work = async || {
        assert!(!is_inside.replace(true), "two bodies at once");
        yield_now().await;
        is_inside.set(false);
    };
    under(cx.locks.lock("k"), async {
        join_all((0..3).map(|_| under(cx.locks.lock("k").wait(LONG), work()))).await;
        let outcomes = join_all([1, 2].map(|value| cx.locks.lock("k").run(returns(value)))).await;
        assert!(
            matches!(outcomes[..], [Ok(1), Err(LockError::Busy { .. })]),
            "{outcomes:?}"
        );
    })
    .await;
}

async fn concurrent_nested_calls_in_a_shared_mode_both_finish(cx: &Context) {
    for (outer, inner) in [(Read, Read), (Write, Read), (Permits(2), Permits(2))] {
        let siblings =
            join_all((0..2).map(|_| under(inner.of(cx.locks.lock("k")).wait(LONG), yield_now())));
        under(outer.of(cx.locks.lock("k")), siblings.map(drop)).await;
    }
}

async fn spawned_tasks_and_other_managers_do_not_inherit_the_lock(cx: &Context) {
    for mode in cx.modes() {
        let key = format!("{mode:?}");
        let call = |locks: &LockManager| locks.lock(&key).run(returns(1)).boxed();
        under(mode.of(cx.locks.lock(&key)), async {
            assert!(call(&cx.other).await.unwrap_err().is_busy());
            assert!(
                tokio::spawn(call(&cx.locks))
                    .await
                    .unwrap()
                    .unwrap_err()
                    .is_busy()
            );
            let local = tokio::task::LocalSet::new();
            assert!(
                local
                    .run_until(local.spawn_local(call(&cx.locks)))
                    .await
                    .unwrap()
                    .unwrap_err()
                    .is_busy()
            );
            if mode.is_shared() {
                let _second = waiter(mode.of(cx.locks.lock(&key))).await.await.unwrap();
                assert_eq!(cx.holders(&key).await, 2);
            }
        })
        .await;
    }
}

async fn nested_call_stops_when_the_outer_call_returns(cx: &Context) {
    let body = Body::default();
    let forbidden = |_| -> Outcome { panic!("a step without the lock") };
    let [mut running, mut queued] = [(); 2].map(|()| {
        cx.locks
            .lock("k")
            .wait(LONG)
            .run(body.returns(1).map(forbidden).boxed())
            .boxed()
    });
    under(cx.locks.lock("k"), async {
        poll_until(&mut running, body.started()).await;
        poll_until(&mut queued, yield_now()).await;
    })
    .await;
    let _successor = hold(cx.other.lock("k")).await;
    body.finish();
    lost(running.await);
    lost(queued.await);
}
