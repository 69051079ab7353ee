//! Tests lease renewal and expiry in real time. The tests in `sim/scenarios` check the exact
//! timing.

use super::*;

tests![
    renewals_keep_every_kind_of_lock_held_beyond_its_ttl,
    writer_acquires_the_lock_after_the_last_reader_expires(Shared, Clock),
    a_multi_key_lease_starts_when_the_last_key_is_acquired(Clock)
];

async fn renewals_keep_every_kind_of_lock_held_beyond_its_ttl(cx: &Context) {
    let lock = |key: &str| cx.locks.lock(key).ttl(GATE_TTL).wait(LONG);
    let (first, next) = (hold(lock("passed")).await, waiter(lock("passed")).await);
    let hot = hold(lock("hot")).await;
    let with_hot = waiter(cx.locks.lock_all(["before", "hot", "later"]).ttl(GATE_TTL)).await;
    first.release().await.unwrap();
    hot.release().await.unwrap();
    let mut guards = vec![
        next.await.unwrap(),
        with_hot.await.unwrap(),
        hold(cx.locks.lock_all(["a", "b"]).ttl(GATE_TTL)).await,
    ];
    let mut writers = Vec::new();
    for (turn, mode) in cx.modes().into_iter().enumerate() {
        guards.push(hold(mode.of(lock(&turn.to_string()))).await);
        // A waiting writer blocks new callers, but must not block renewals.
        let backoff = distlock::Backoff::new(GATE_TTL / 20, GATE_TTL / 20).unwrap();
        writers.push(tokio::spawn(hold(wait_or_retry(
            cx.other.lock(turn.to_string()).backoff(backoff),
            turn,
        ))));
    }
    // Sleep for a full ttl, so that the locks survive only if they are renewed.
    sleep(GATE_TTL).await;
    assert!(writers.iter().all(|writer| !writer.is_finished()));
    for guard in guards {
        guard.release().await.unwrap();
    }
    for writer in writers {
        drop(writer.await.unwrap());
    }
}

async fn writer_acquires_the_lock_after_the_last_reader_expires(cx: &Context) {
    let reader = |ttl| {
        hold(
            Read.of(cx.locks.lock("k"))
                .ttl(ttl)
                .watchdog(false)
                .wait(LONG),
        )
    };
    let (longest, dead) = (
        reader(TTL).await,
        [reader(SHORT_TTL / 4).await, reader(SHORT_TTL / 8).await],
    );
    longest.release().await.unwrap();
    let _writer = hold(cx.other.lock("k").wait(LONG)).await;
    for guard in dead {
        assert!(!guard.lease().is_held());
        lost(guard.release().await);
    }
}

async fn a_multi_key_lease_starts_when_the_last_key_is_acquired(cx: &Context) {
    let case = async |keys: [&str; 2], watchdog| {
        let (holder, (locks, spy)) = (hold(cx.other.lock(keys[1])).await, cx.spied().await);
        let call = waiter(
            locks
                .lock_all(keys)
                .ttl(SHORT_TTL)
                .watchdog(watchdog)
                .max_hold(SHORT_TTL),
        )
        .await;
        // Wait until the call has queued for the second key. Before that, it may acquire the first
        // key and release it again.
        cx.until_waiters(keys[1], usize::from(cx.has(Capability::Queue)))
            .await;
        until("the requests for single keys", async || {
            spy.requests().len() > 2
        })
        .await;
        cx.until_holders(keys[0], 1).await;
        let rival = waiter(cx.other.lock(keys[0])).await;
        // Make the call hold the first key for longer than its ttl and `max_hold`.
        sleep(SHORT_TTL * 9 / 8).await;
        assert!(!rival.is_finished(), "the first key was lost");
        holder.release().await.unwrap();
        call.await.unwrap().release().await.unwrap();
        drop(rival.await.unwrap());
    };
    tokio::join!(case(["a", "b"], false), case(["c", "d"], true));
}
