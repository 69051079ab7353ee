//! The table of paused calls. A call is *paused* if its future is kept but isn't polled, as happens
//! in a `buffer_unordered` loop while the loop's body runs.
//!
//! Each test pauses one kind of call from `kinds.rs` after each of its polls, both alone and in a
//! crowd. Other calls on the same lock manager then have to succeed without a retry, and so do the
//! paused calls once they are resumed.

mod kinds;

use std::future::poll_fn;
use std::task::Poll;

use distlock::store::Store;
use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::{self, FuturesUnordered};

use self::kinds::{Kind, Prepared};
use super::at_most_once::once;
use super::*;

/// Registers a test for each kind of call, followed by the other tests.
macro_rules! kinds {
    ([$($kind:ident $(($($need:ident),+))?),+ $(,)?], $($others:tt)+) => {
        const KINDS: &[(&[Capability], Kind)] = &[$((
            &[$($(Capability::$need),+)?],
            |cx, key| Box::pin(kinds::$kind(cx, key)),
        )),+];

        $(async fn $kind(cx: &Context) {
            pause_after_each_poll(cx, |cx, key| Box::pin(kinds::$kind(cx, key))).await;
        })+

        tests![$($kind(Url $($(, $need)+)?),)+ $($others)+];
    };
}

kinds!(
    [
        locking,
        locking_with_a_fencing_token,
        locking_several_keys,
        reading(Shared),
        holding_a_permit(Shared),
        holding_for_a_minimum_time,
        retrying,
        waiting,
        waiting_for_several_keys,
        handing_over_a_hot_key,
        nesting,
        leading,
        suspending_and_resuming(Tickets),
        saving_a_result(Results),
        saving_a_result_under_several_keys(Results),
        replaying_a_result(Results),
        charging(Results),
        failing_to_charge(Results),
        recovering(Results),
        inspecting,
        listing,
        pinging,
        diagnosing,
        migrating,
        revoking,
        forgetting(Results),
        listing_doubts(Results),
        deciding_doubts(Results),
        inspecting_jobs(Results),
        pausing_and_resuming_a_job(Results),
        triggering_a_job(Results, Clock),
    ],
    a_loop_can_lock_while_its_stream_is_paused(Url),
    paused_calls_do_not_use_up_the_limits_on_requests_in_flight(Url),
    a_free_lock_can_be_acquired_ahead_of_paused_waiters(Url),
    a_paused_waiter_does_not_hide_a_result_from_the_next_one(Url, Results),
    a_paused_command_that_lost_a_race_does_not_block_its_job(Url, Results),
    held_locks_are_renewed_beside_paused_calls(Url, Clock),
);

/// The size of a crowd. No pool has more connections by default.
const CROWD: usize = 12;

/// A limit for calls that poll or send heartbeats, whose later polls only repeat the earlier ones.
const MAX_POLLS: usize = 40;

async fn pause_after_each_poll(cx: &Context, kind: Kind) {
    let mut cases = 0;
    for count in [1, CROWD] {
        for polls in 1..=MAX_POLLS {
            let name = format!("{count}x{polls}");
            let paused = pause(cx, kind, &name, count, polls).await;
            if paused.is_empty() {
                break;
            }

            let others = tokio::time::timeout(LONG / 2, other_calls(cx, kind, &name)).await;
            assert!(
                matches!(others, Ok(Ok(()))),
                "{count} calls that were paused after {polls} polls block others: {others:?}"
            );
            resume(paused).await;
            cases += 1;
            cx.restart_deadline();
        }
    }

    let thread = std::thread::current();
    println!("NOTE {}: {cases} paused cases", thread.name().unwrap());
    assert!(cases > 0, "no call was paused");
}

/// Starts `count` calls concurrently, and polls each of them `polls` times. Returns those that haven't
/// finished by then.
async fn pause<'a>(
    cx: &'a Context,
    kind: Kind,
    name: &str,
    count: usize,
    polls: usize,
) -> Vec<Prepared<'a>> {
    let calls = join_all((0..count).map(|copy| kind(cx, format!("{name}-{copy}")))).await;
    poll_each(calls, polls).await
}

async fn poll_each(calls: Vec<Prepared<'_>>, polls: usize) -> Vec<Prepared<'_>> {
    // `FuturesUnordered` polls a call only when that call is woken, so each poll is a new step.
    let calls: FuturesUnordered<_> = calls.into_iter().map(|it| poll(it, polls)).collect();
    let paused = tokio::time::timeout(LONG / 2, calls.collect::<Vec<_>>()).await;
    let paused = paused.unwrap_or_else(|_| panic!("calls block each other after {polls} polls"));
    paused.into_iter().flatten().collect()
}

async fn poll(mut call: Prepared<'_>, mut polls: usize) -> Option<Prepared<'_>> {
    let step = poll_fn(|cx| {
        polls -= 1;
        match call.poll_unpin(cx) {
            Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
            Poll::Pending if polls == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    });
    step.await.transpose().unwrap().is_none().then_some(call)
}

async fn resume(paused: Vec<Prepared<'_>>) {
    for outcome in join_all(paused).await {
        outcome.expect("a call has failed after it was resumed");
    }
}

/// Makes the most common calls, and one of the kind that is paused.
async fn other_calls(cx: &Context, kind: Kind, name: &str) -> Result<(), LockError> {
    let key = format!("{name}-other");
    cx.locks.lock(&key).run(returns(0)).await?;
    cx.locks.status(&key).await?;
    if cx.has(Capability::Results) {
        let charge = once(cx.locks.lock(format!("{name}-paid")));
        charge.run(returns(0)).await?;
    }

    kind(cx, format!("{name}-alike")).await.await
}

async fn a_loop_can_lock_while_its_stream_is_paused(cx: &Context) {
    let pay = |id: u32| {
        let key = format!("order:{id}");
        match id % 4 {
            0 if cx.has(Capability::Results) => Either::Left(kinds::failing_to_charge(cx, key)),
            _ => Either::Right(kinds::locking(cx, key)),
        }
        .flatten()
    };

    let mut payments = stream::iter(0..64).map(pay).buffer_unordered(8).enumerate();
    while let Some((index, paid)) = payments.next().await {
        paid.unwrap();
        let receipt = cx.locks.lock(format!("receipt:{index}"));
        receipt.run(returns(0)).await.unwrap();
    }
}

/// The limits are otherwise lifted only after a command timeout, which is longer than this test waits.
async fn paused_calls_do_not_use_up_the_limits_on_requests_in_flight(cx: &Context) {
    let limit = cx
        .locks
        .store()
        .capabilities("k")
        .shard()
        .unwrap()
        .max_in_flight;
    let mut kinds: Vec<(Kind, usize)> = vec![
        (|cx, key| Box::pin(kinds::locking(cx, key)), 1),
        (|cx, key| Box::pin(kinds::waiting(cx, key)), 2),
    ];
    if cx.has(Capability::Results) {
        kinds.push((|cx, key| Box::pin(kinds::charging(cx, key)), 2));
    }

    for (index, (kind, polls)) in kinds.into_iter().enumerate() {
        let name = index.to_string();
        let paused = pause(cx, kind, &name, limit + CROWD, polls).await;
        let others = tokio::time::timeout(LONG / 2, other_calls(cx, kind, &name)).await;
        assert!(matches!(others, Ok(Ok(()))), "kind {index}: {others:?}");

        resume(paused).await;
        cx.restart_deadline();
    }
}

async fn a_free_lock_can_be_acquired_ahead_of_paused_waiters(cx: &Context) {
    let after = async |polls| {
        let key = format!("k{polls}");
        let holder = hold(cx.other.lock(&key)).await;

        // A request that is still in flight may acquire the lock for a paused call, until its `ttl`.
        let wait = || cx.locks.lock(&key).ttl(GATE_TTL).wait(TTL).run(returns(0));
        let first: Prepared<'_> = Box::pin(wait().map(|outcome| outcome.map(drop)));
        let mut paused = poll_each(vec![first], polls).await;
        for _ in 0..2 {
            let behind: Prepared<'_> = Box::pin(wait().map(|outcome| outcome.map(drop)));
            paused.extend(poll_each(vec![behind], 1).await);
        }
        assert_eq!(paused.len(), 3);

        holder.release().await.unwrap();
        wait().await.unwrap();
    };
    join_all((1..=6).map(after)).await;
}

async fn a_paused_waiter_does_not_hide_a_result_from_the_next_one(cx: &Context) {
    pay(cx.other.lock("k"), returns(1)).await.unwrap();
    let _holder = hold(cx.locks.lock("k").wait(LONG)).await;

    // Behind a local holder, one waiter polls the store for the result on behalf of the others.
    let wait = || pay(cx.locks.lock("k").wait(TTL), returns(2));
    let mut paused = wait();
    assert!((&mut paused).now_or_never().is_none());

    assert_eq!(wait().await.unwrap(), 1);
    assert_eq!(paused.await.unwrap(), 1);
}

/// A store that needs several requests for a compare-and-swap can lose a race between any two of them.
async fn a_paused_command_that_lost_a_race_does_not_block_its_job(cx: &Context) {
    let job = kinds::idle_job(cx, "0").await;
    let mut time = LONG;
    let mut pause_job = |locks: &'_ LockManager| {
        // Use a new time for each command, so that each one has to change the job's state.
        time += LONG;
        let (locks, job, time) = (locks.clone(), job.clone(), Some(time));
        async move { locks.pause_job(job, time).await }.boxed_local()
    };

    let mut cases = 0;
    for before in 1..=6 {
        for after in 1..=6 {
            let racing = poll_each(vec![pause_job(&cx.locks)], before).await;
            pause_job(&cx.other).await.unwrap();
            let paused = poll_each(racing, after).await;
            cases += paused.len();

            let other = pause_job(&cx.other).await;
            assert!(other.is_ok(), "after {before} and {after} polls: {other:?}");
            resume(paused).await;
            cx.restart_deadline();
        }
    }
    assert!(cases > 0, "no call was paused");
}

async fn held_locks_are_renewed_beside_paused_calls(cx: &Context) {
    let guard = hold(cx.locks.lock("held").ttl(SHORT_TTL)).await;
    let lease = guard.lease();

    let is_supported = |needs: &[Capability]| needs.iter().all(|need| cx.has(*need));
    for (index, (_, kind)) in KINDS.iter().enumerate().filter(|it| is_supported(it.1.0)) {
        let mut paused = Vec::new();
        for polls in 1..=CROWD {
            paused.extend(pause(cx, *kind, &format!("{index}:{polls}"), 1, polls).await);
        }

        let mut remaining = lease.remaining();
        until("a renewal", async || {
            lease.ensure_held().unwrap();
            std::mem::replace(&mut remaining, lease.remaining()) < remaining
        })
        .await;
        resume(paused).await;
        cx.restart_deadline();
    }
}
