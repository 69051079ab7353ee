//! Leases in real time. `sim/scenarios` has the exact times.

use super::*;

tests![
    every_lease_outlasts_its_ttl,
    batch_has_an_answer_per_lock,
    shared_leases_end_separately(Shared),
    expired_permit_goes_to_first_waiter(Shared, Queue),
    writer_follows_last_expired_reader(Shared),
    multi_key_lease_starts_with_last_key
];

async fn every_lease_outlasts_its_ttl(cx: &Context) {
    let lock = |key: &str| cx.locks.lock(key).ttl(SHORT_TTL).wait(LONG);
    let (first, next) = (hold(lock("passed")).await, waiter(lock("passed")).await);
    first.release().await.unwrap();
    let mut guards = vec![next.await.unwrap(), hold(cx.locks.lock_all(["a", "b"]).ttl(SHORT_TTL)).await];
    let mut writers = Vec::new();
    for (turn, mode) in cx.modes().into_iter().enumerate() {
        guards.push(hold(mode.of(lock(&turn.to_string()))).await);
        // A writer holds back newcomers, and must not hold back renewals.
        let backoff = distlock::Backoff::new(SHORT_TTL / 20, SHORT_TTL / 20).unwrap();
        writers.push(tokio::spawn(hold(wait_or_retry(cx.other.lock(turn.to_string()).backoff(backoff), turn))));
    }
    // Only renewals keep the locks for so long.
    sleep(SHORT_TTL).await;
    assert!(writers.iter().all(|writer| !writer.is_finished()));
    for guard in guards {
        guard.release().await.unwrap();
    }
    for writer in writers {
        drop(writer.await.unwrap());
    }
}

async fn batch_has_an_answer_per_lock(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let mut guards = Vec::new();
    for key in 0..20 {
        guards.push(hold(locks.lock(key.to_string()).ttl(SHORT_TTL)).await);
    }
    for key in [7, 19] {
        cx.expire(&key.to_string()).await;
    }
    for key in [19, 7] {
        assert_eq!(guards.remove(key).lease().lost().await, LostReason::Gone);
    }
    assert!(guards.iter().all(|guard| guard.lease().is_held()));
    assert!(spy.requests().contains(&"renew several"));
}

async fn shared_leases_end_separately(cx: &Context) {
    let case = async |mode: Mode, reason| {
        let key = format!("{mode:?}:{reason:?}");
        let lock = || mode.of(cx.locks.lock(&key));
        let (kept, begin) = (hold(lock()).await, Instant::now());
        let request = lock().ttl(SHORT_TTL);
        let request =
            if reason == LostReason::Expired { request.watchdog(false) } else { request.max_hold(SHORT_TTL * 9 / 8) };
        assert_eq!(lost(Call::start(request).await.ended().await), reason);
        assert!(begin.elapsed() > SHORT_TTL * 9 / 10);
        cx.until_holders(&key, 1).await;
        kept.release().await.unwrap();
    };
    join_all(
        Mode::SHARED
            .into_iter()
            .flat_map(|mode| [case(mode, LostReason::Expired), case(mode, LostReason::HeldTooLong)]),
    )
    .await;
}

async fn expired_permit_goes_to_first_waiter(cx: &Context) {
    let third = cx.manager().await;
    let permit = |locks: &LockManager| locks.lock("k").permits(2);
    let kept = hold(permit(&cx.locks)).await;
    let dead = hold(permit(&cx.locks).ttl(SHORT_TTL).watchdog(false)).await;
    let first = waiter(permit(&cx.other)).await;
    cx.until_waiters("k", 1).await;
    let second = waiter(permit(&third)).await;
    let first = first.await.unwrap();
    assert!(!dead.lease().is_held() && !second.is_finished());
    first.release().await.unwrap();
    drop(second.await.unwrap());
    kept.release().await.unwrap();
}

async fn writer_follows_last_expired_reader(cx: &Context) {
    let reader = |ttl| hold(Read.of(cx.locks.lock("k")).ttl(ttl).watchdog(false).wait(LONG));
    let (longest, dead) = (reader(TTL).await, [reader(SHORT_TTL / 4).await, reader(SHORT_TTL / 8).await]);
    longest.release().await.unwrap();
    let _writer = hold(cx.other.lock("k").wait(LONG)).await;
    for guard in dead {
        assert!(!guard.lease().is_held());
        lost(guard.release().await);
    }
}

async fn multi_key_lease_starts_with_last_key(cx: &Context) {
    let case = async |keys: [&str; 2], watchdog| {
        let (holder, (locks, spy)) = (hold(cx.other.lock(keys[1])).await, cx.spied().await);
        let call = waiter(locks.lock_all(keys).ttl(SHORT_TTL).watchdog(watchdog).max_hold(SHORT_TTL)).await;
        // Before it queues, a call may take the first key and give it back.
        cx.until_waiters(keys[1], usize::from(cx.has(Capability::Queue))).await;
        until("the requests for single keys", async || spy.requests().len() > 2).await;
        cx.until_holders(keys[0], 1).await;
        let rival = waiter(cx.other.lock(keys[0])).await;
        // The first key outlasts its ttl and `max_hold`.
        sleep(SHORT_TTL * 9 / 8).await;
        assert!(!rival.is_finished(), "the first key was lost");
        holder.release().await.unwrap();
        call.await.unwrap().release().await.unwrap();
        drop(rival.await.unwrap());
    };
    tokio::join!(case(["a", "b"], false), case(["c", "d"], true));
}
