//! Tests the order in which waiters acquire a lock. *Local* waiters are those that use the same
//! lock manager.

use distlock::__private::lock_token;
use distlock::LockGuard;
use tokio::task::JoinHandle;

use super::*;

tests![
    waiters_in_different_modes_are_served_in_arrival_order(Queue, Shared),
    a_briefly_stalled_waiter_keeps_its_place_in_the_queue(Queue, Shared),
    local_waiters_are_served_in_arrival_order,
    a_lock_held_for_a_long_time_is_not_handed_directly_to_a_waiter_in_the_same_process,
    local_waiters_in_different_modes_are_served_in_arrival_order(Queue, Shared),
    local_readers_waiting_in_the_queue_all_acquire_the_lock_at_the_same_time(Queue, Shared),
    releasing_an_exclusive_lock_lets_semaphore_waiters_acquire_all_of_the_permits(Queue, Shared),
    a_queued_reader_acquires_the_lock_when_the_writer_ahead_gives_up(Queue, Shared),
    waiter_leaves_the_queue_on_timeout(Queue),
    waiters_leave_the_queue_on_shutdown(Queue),
    local_waiter_keeps_its_place_in_the_queue_when_the_waiter_ahead_of_it_times_out(Queue)
];

/// Asserts that the waiters acquire the lock in order, in groups of the given sizes.
async fn assert_served(mut waiters: Vec<JoinHandle<LockGuard>>, groups: &[usize]) {
    for (group, size) in groups.iter().enumerate() {
        let served = || {
            waiters
                .iter()
                .map(JoinHandle::is_finished)
                .collect::<Vec<_>>()
        };
        until("the next group", async || {
            !served()[..*size].contains(&false) || served()[*size..].contains(&true)
        })
        .await;
        assert!(
            !served()[*size..].contains(&true),
            "group {group} was overtaken: {:?}",
            served()
        );
        for waiter in waiters.drain(..*size) {
            waiter.await.unwrap().release().await.unwrap();
        }
    }
}

/// Queues one waiter per mode, each from a different lock manager.
async fn enqueue(cx: &Context, modes: &[Mode]) -> Vec<JoinHandle<LockGuard>> {
    let mut waiters = Vec::new();
    for (mode, locks) in modes
        .iter()
        .zip(join_all(modes.iter().map(|_| cx.manager())).await)
    {
        waiters.push(waiter(mode.of(locks.lock("k"))).await);
        cx.until_waiters("k", waiters.len()).await;
    }
    waiters
}

async fn enqueue_locally(cx: &Context, modes: &[Mode]) -> Vec<JoinHandle<LockGuard>> {
    let mut waiters = Vec::new();
    for mode in modes {
        waiters.push(waiter(mode.of(cx.locks.lock("k"))).await);
    }
    waiters
}

async fn waiters_in_different_modes_are_served_in_arrival_order(cx: &Context) {
    let holder = hold(cx.other.lock("k")).await;
    let waiters = enqueue(
        cx,
        &[
            Read,
            Write,
            Read,
            Read,
            Plain,
            Permits(2),
            Permits(2),
            Read,
            Write,
        ],
    )
    .await;
    drop(holder);
    assert_served(waiters, &[1, 1, 2, 1, 2, 1, 1]).await;
}

async fn a_briefly_stalled_waiter_keeps_its_place_in_the_queue(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    // Use a read lock, because PostgreSQL doesn't remove unresponsive waiters while the lock is
    // held exclusively.
    let holder = hold(Read.of(cx.other.lock("k"))).await;
    let mut first = hold(locks.lock("k").wait(LONG)).boxed();
    poll_until(&mut first, spy.until_queued("k")).await;
    let second = waiter(cx.locks.lock("k")).await;
    cx.until_waiters("k", 2).await;
    // Stall the first waiter for longer than the default command timeout, but for less than its own
    // configured timeout.
    sleep(Duration::from_millis(1_500)).await;
    let (asks, first) = (spy.asks(None), start(first).await);
    until("two heartbeats", async || spy.asks(None) >= asks + 2).await;
    drop(holder);
    assert_served(vec![first, second], &[1, 1]).await;
}

async fn local_waiters_are_served_in_arrival_order(cx: &Context) {
    let (holder, waiters) = (
        hold(cx.other.lock("k")).await,
        enqueue_locally(cx, &[Plain; 40]).await,
    );
    // All local waiters share a single entry in the store's queue.
    cx.until_waiters("k", usize::from(cx.has(Capability::Queue)))
        .await;
    drop(holder);
    assert_served(waiters, &[1; 40]).await;
}

async fn a_lock_held_for_a_long_time_is_not_handed_directly_to_a_waiter_in_the_same_process(
    cx: &Context,
) {
    let (first, next) = (
        hold(cx.locks.lock("k").wait(LONG)).await,
        waiter(cx.locks.lock("k")).await,
    );
    let token = lock_token(first.lease()).to_owned();
    // A process passes a lock directly to its own waiters only within 250 ms of acquiring it. Wait
    // longer than that, so that the lock has to be released and other processes get a turn.
    sleep(Duration::from_millis(300)).await;
    drop(first);
    assert_ne!(lock_token(next.await.unwrap().lease()), token);
}

async fn local_waiters_in_different_modes_are_served_in_arrival_order(cx: &Context) {
    let holder = hold(cx.other.lock("k")).await;
    let waiters = enqueue_locally(cx, &[Read, Write, Read, Permits(1), Plain, Permits(1)]).await;
    until("a queue", async || cx.count("k", Entry::Waiter).await > 0).await;
    drop(holder);
    assert_served(waiters, &[1; 6]).await;
}

async fn local_readers_waiting_in_the_queue_all_acquire_the_lock_at_the_same_time(cx: &Context) {
    let (holder, readers) = (
        hold(cx.other.lock("k")).await,
        enqueue_locally(cx, &[Read; 5]).await,
    );
    cx.until_waiters("k", 5).await;
    let writer = waiter(cx.other.lock("k")).await;
    cx.until_waiters("k", 6).await;
    drop(holder);
    let readers: Vec<_> = join_all(readers)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    let late = waiter(Read.of(cx.locks.lock("k"))).await;
    cx.until_waiters("k", 2).await;
    assert_eq!(
        refused(Read.of(cx.locks.lock("k"))).await,
        "other, which waits for it"
    );
    drop(readers);
    assert_served(vec![writer, late], &[1, 1]).await;
}

async fn releasing_an_exclusive_lock_lets_semaphore_waiters_acquire_all_of_the_permits(
    cx: &Context,
) {
    let (holder, together, running) = (
        hold(cx.other.lock("k")).await,
        Barrier::new(3),
        Cell::new(0),
    );
    let work = async || {
        assert!(running.replace(running.get() + 1) < 3, "a fourth holder");
        together.wait().await;
        // Poll for the count, because on etcd and ZooKeeper a caller that loses a race still
        // appears as a holder until its next request.
        cx.until_holders("k", 3).await;
        together.wait().await;
        running.set(running.get() - 1);
    };
    let calls = [&cx.locks, &cx.other]
        .repeat(3)
        .into_iter()
        .map(|locks| under(locks.lock("k").permits(3).wait(LONG), work()));
    let release =
        until("a queue", async || cx.count("k", Entry::Waiter).await > 0).map(|()| drop(holder));
    tokio::join!(join_all(calls), release);
}

async fn a_queued_reader_acquires_the_lock_when_the_writer_ahead_gives_up(cx: &Context) {
    let reader = hold(Read.of(cx.other.lock("k"))).await;
    let (locks, spy) = cx.spied().await;
    let writer = waiter(locks.lock("k")).await;
    cx.until_waiters("k", 1).await;
    let waiters = enqueue_locally(cx, &[Read]).await;
    cx.until_waiters("k", 2).await;
    writer.abort();
    spy.until_released("k").await;
    assert_served(waiters, &[1]).await;
    drop(hold(Read.of(cx.locks.lock("k"))).await);
    reader.release().await.unwrap();
}

async fn waiter_leaves_the_queue_on_timeout(cx: &Context) {
    let _holder = hold(cx.other.lock("k")).await;
    let (locks, spy) = cx.spied().await;
    exclusion::times_out(|| locks.lock("k"), "other").await;
    spy.until_released("k").await;
    locks.shutdown(LONG).await;
    assert_eq!(cx.count("k", Entry::Waiter).await, 0);
}

async fn waiters_leave_the_queue_on_shutdown(cx: &Context) {
    let _holder = hold(cx.other.lock("k")).await;
    let waiters = join_all((0..3).map(|_| cx.locks.lock("k").wait(TTL).acquire()));
    let (outcomes, ()) = tokio::join!(
        waiters,
        cx.until_waiters("k", 1).then(|()| cx.locks.shutdown(LONG))
    );
    assert!(
        outcomes
            .iter()
            .all(|outcome| matches!(outcome, Err(LockError::ShuttingDown))),
        "{outcomes:?}"
    );
    assert_eq!(cx.count("k", Entry::Waiter).await, 0);
}

async fn local_waiter_keeps_its_place_in_the_queue_when_the_waiter_ahead_of_it_times_out(
    cx: &Context,
) {
    let holder = hold(cx.other.lock("k")).await;
    let first = tokio::spawn(refused(cx.locks.lock("k").wait(SHORT_TTL / 2)));
    cx.until_waiters("k", 1).await;
    let waiters = vec![
        waiter(cx.locks.lock("k")).await,
        waiter(cx.other.lock("k")).await,
    ];
    cx.until_waiters("k", 2).await;
    first.await.unwrap();
    drop(holder);
    assert_served(waiters, &[1, 1]).await;
}
