//! Tests that neither readers nor writers starve. A caller that retries on a shared lock leaves a
//! *reservation*, which keeps new readers out for about a second.

use distlock::{Backoff, LockGuard};

use super::*;

tests![
    readers_do_not_starve_writers(Shared),
    readers_do_not_starve_a_writer_that_needs_two_keys(Shared),
    readers_do_not_starve_a_writer_whose_keys_were_reserved_at_different_times(Shared),
    readers_do_not_starve_a_two_key_writer_with_short_pauses(Shared),
    retrying_writer_does_not_starve_readers(Shared),
    a_lock_reserved_by_a_retrying_writer_rejects_readers_until_the_reservation_expires(Shared),
    a_retrying_caller_that_has_reserved_the_lock_goes_ahead_of_queued_waiters(Shared, Queue),
    a_retrying_multi_key_call_does_not_block_the_keys_that_are_free(Shared),
    readers_are_unblocked_as_soon_as_a_writer_that_had_to_wait_releases_the_lock(
        Shared, Queue, Fencing
    )
];

const RESERVED: &str = "another caller, which waits for it";

async fn is_reserved(request: LockRequest) -> bool {
    matches!(request.run(returns(1)).await, Err(LockError::Busy { holder, .. }) if holder == RESERVED)
}

/// Keeps a shared lock held forever by acquiring each new guard before releasing the previous one.
/// The lock only becomes free if the store rejects a new reader.
async fn relay(mut current: LockGuard, reader: impl Fn() -> LockRequest) {
    loop {
        let next = reader().acquire().await;
        current.release().await.unwrap();
        current = match next {
            Ok(next) => next,
            Err(_) => hold(reader().retry(u32::MAX)).await,
        };
        yield_now().await;
    }
}

async fn readers_do_not_starve_writers(cx: &Context) {
    let case = async |mode: Mode, turn: usize| {
        let key = format!("{mode:?}:{turn}");
        let reader = || mode.of(cx.other.lock(&key));
        let relay = relay(hold(reader()).await, reader);
        poll_until(relay, hold(wait_or_retry(cx.locks.lock(&key), turn))).await;
    };
    join_all([
        case(Read, 0),
        case(Read, 1),
        case(Permits(9), 0),
        case(Permits(9), 1),
    ])
    .await;
}

fn every(millis: u64) -> Backoff {
    let pause = Duration::from_millis(millis);
    Backoff::new(pause, pause).unwrap()
}

/// Returns a request for the keys `a` and `b` that retries every `millis` milliseconds, for about
/// 50 s.
fn two_key_writer(cx: &Context, millis: u32) -> LockRequest {
    let request = cx.locks.lock_all(["a", "b"]);
    // Use `wait` on Redis Cluster, as `docs/reference/limits.md` advises, because a cluster can't
    // reserve keys in two slots together.
    let address = cx.fixture.address("");
    if address.is_some_and(|(url, _)| url.contains("cluster://")) {
        request.wait(LONG)
    } else {
        request.backoff(every(millis.into())).retry(48_000 / millis)
    }
}

/// Readers start using the second key after the writer has reserved the first. The writer must
/// reserve both keys together. If the two reservations started and expired at different times, the
/// keys would never be free at the same moment.
async fn readers_do_not_starve_a_writer_that_needs_two_keys(cx: &Context) {
    let reader = |key| Read.of(cx.other.lock(key)).backoff(every(20));
    let first = hold(reader("a")).await;
    let writer = start(hold(two_key_writer(cx, 800)).boxed()).await;
    until("a refused reader", async || {
        reader("a").run(returns(1)).await.is_err()
    })
    .await;
    let second = hold(reader("b").retry(u32::MAX)).await;
    let relays =
        async { tokio::join!(relay(first, || reader("a")), relay(second, || reader("b"))) };
    poll_until(relays, writer.map(Result::unwrap)).await;
}

/// Another writer reserves the first key, one pause before our writer starts. If our writer renewed
/// each reservation as soon as it could, the two keys would take turns being reserved forever.
async fn readers_do_not_starve_a_writer_whose_keys_were_reserved_at_different_times(cx: &Context) {
    let reader = |key| Read.of(cx.other.lock(key)).backoff(every(20));
    let (first, second) = (hold(reader("a")).await, hold(reader("b")).await);

    // Cancel the other writer during its first pause, which leaves its reservation behind.
    let other = cx.locks.lock("a").backoff(every(800)).retry(1).acquire();
    drop(tokio::time::timeout(Duration::from_millis(750), other).await);

    let relays =
        async { tokio::join!(relay(first, || reader("a")), relay(second, || reader("b"))) };
    poll_until(relays, hold(two_key_writer(cx, 800))).await;
}

/// The readers only leave after they have been refused for longer than the writer's pause. The
/// attempts that ask for no reservation must therefore leave the existing one in place.
async fn readers_do_not_starve_a_two_key_writer_with_short_pauses(cx: &Context) {
    let reader = |key| Read.of(cx.other.lock(key)).backoff(every(20)).retry(4);
    let (first, second) = (hold(reader("a")).await, hold(reader("b")).await);

    let relays =
        async { tokio::join!(relay(first, || reader("a")), relay(second, || reader("b"))) };
    poll_until(relays, hold(two_key_writer(cx, 10))).await;
}

async fn retrying_writer_does_not_starve_readers(cx: &Context) {
    let reader = || Read.of(cx.other.lock("k"));
    let _kept = hold(reader()).await;
    poll_until(cx.locks.lock("k").retry(u32::MAX).acquire(), async {
        for _ in 0..2 {
            until("a reservation", async || is_reserved(reader()).await).await;
            drop(hold(reader().retry(u32::MAX)).await);
        }
    })
    .await;
}

async fn a_retrying_multi_key_call_does_not_block_the_keys_that_are_free(cx: &Context) {
    let reader = |key| Read.of(cx.other.lock(key));
    let _kept = hold(reader("b")).await;
    poll_until(
        cx.locks.lock_all(["a", "b"]).retry(u32::MAX).acquire(),
        async {
            // Retry, because some stores briefly acquire the free key during each of the writer's
            // attempts.
            until("the free key during a reservation", async || {
                is_reserved(reader("b")).await
                    && cx.other.lock("a").run(returns(1)).await.is_ok()
                    && is_reserved(reader("b")).await
            })
            .await;
            drop(hold(reader("a").retry(u32::MAX)).await);
        },
    )
    .await;
}

/// Creates a reservation by letting `request` be rejected once, and then dropping it during its
/// very long backoff. Returns whether the reservation blocked a request from `newcomer`.
async fn reserve(request: LockRequest, newcomer: impl Fn() -> LockRequest) -> bool {
    let call = request
        .retry(1)
        .backoff(Backoff::new(TTL, TTL).unwrap())
        .acquire();
    tokio::select! {
        _ = tokio::time::timeout(SHORT_TTL, call) => false,
        () = until("a reservation", async || is_reserved(newcomer()).await) => true,
    }
}

async fn a_lock_reserved_by_a_retrying_writer_rejects_readers_until_the_reservation_expires(
    cx: &Context,
) {
    let lock = |mode: Mode| mode.of(cx.other.lock("k"));
    // Retry, because on a slow machine the reservation may expire before it is checked.
    until("a reservation of a free lock", async || {
        let reader = hold(lock(Read).wait(LONG)).await;
        reserve(cx.locks.lock("k"), || lock(Read)).await;
        reader.release().await.unwrap();
        is_reserved(lock(Read)).await && is_reserved(lock(Permits(2))).await
    })
    .await;
    drop(hold(lock(Write)).await);
    let _reader = hold(Read.of(cx.other.lock("unused"))).await;
    let newcomer = || Read.of(cx.other.lock("unused"));
    until("a reservation", async || {
        reserve(cx.locks.lock_all(["a", "unused"]), newcomer).await
    })
    .await;
    drop(hold(newcomer().wait(LONG)).await);
}

/// A caller that has reserved the lock must be able to skip the queue, because the queued waiters
/// are themselves blocked by its reservation.
async fn a_retrying_caller_that_has_reserved_the_lock_goes_ahead_of_queued_waiters(cx: &Context) {
    for (key, held, retries) in [("a", Read, Permits(5)), ("b", Permits(5), Read)] {
        let newcomer = || held.of(cx.other.lock(key));
        // Retry, because on a slow machine the reservation may expire before it is used.
        until("the reservation to be used", async || {
            let holder = hold(newcomer().wait(LONG)).await;
            reserve(retries.of(cx.locks.lock(key)), newcomer).await;
            let waiting = waiter(newcomer()).await;
            until("a waiter", async || {
                waiting.is_finished() || cx.count(key, Entry::Waiter).await == 1
            })
            .await;
            holder.release().await.unwrap();
            let is_first = retries.of(cx.locks.lock(key)).run(returns(1)).await.is_ok();
            drop(waiting.await.unwrap());
            is_first
        })
        .await;
    }
}

async fn readers_are_unblocked_as_soon_as_a_writer_that_had_to_wait_releases_the_lock(
    cx: &Context,
) {
    for request in [
        cx.locks.lock("k").fencing_token(true),
        cx.locks.lock_all(["k", "l"]),
    ] {
        let (reader, writer) = (
            hold(Read.of(cx.other.lock("k"))).await,
            waiter(request).await,
        );
        cx.until_waiters("k", 1).await;
        refused(Read.of(cx.other.lock("k"))).await;
        drop(reader);
        writer.await.unwrap().release().await.unwrap();
        Read.of(cx.other.lock("k")).run(returns(1)).await.unwrap();
    }
}
