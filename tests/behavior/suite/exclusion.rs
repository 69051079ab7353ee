//! Tests mutual exclusion, and the errors that rejected callers receive.

use super::*;

tests![
    only_one_of_two_racing_callers_gets_the_lock_unless_both_use_the_same_shared_mode(Shared),
    concurrent_callers_never_hold_a_lock_in_conflicting_modes_at_the_same_time,
    timeout_error_names_the_holder,
    call_polled_after_its_deadline_returns_busy,
    a_call_gives_up_when_it_runs_out_of_either_retries_or_time
];

async fn only_one_of_two_racing_callers_gets_the_lock_unless_both_use_the_same_shared_mode(
    cx: &Context,
) {
    for first in Mode::ALL {
        for second in Mode::ALL {
            let key = format!("{first:?}:{second:?}");
            let outcomes = join_all(
                [
                    first.of(cx.locks.lock(&key)),
                    second.of(cx.other.lock(&key)),
                ]
                .map(LockRequest::acquire),
            );
            let winners = outcomes.await.iter().flatten().count();
            assert_eq!(
                winners,
                if first == second && first.is_shared() {
                    2
                } else {
                    1
                },
                "{key}"
            );
        }
    }
}

/// All callers are futures in a single task, but they must exclude each other as if they were
/// separate processes.
async fn concurrent_callers_never_hold_a_lock_in_conflicting_modes_at_the_same_time(cx: &Context) {
    let inside = RefCell::new(Vec::new());
    let caller = async |number: usize, mode: Mode| {
        for turn in 0..4 {
            let request = mode.of([&cx.locks, &cx.other][number / 4 % 2].lock("k"));
            under(wait_or_retry(request, number + turn), async {
                let others = inside.borrow().clone();
                let limit = if mode == Read {
                    usize::MAX
                } else {
                    usize::from(mode.is_shared())
                };
                assert!(
                    others.len() <= limit && others.iter().all(|other| *other == mode),
                    "{mode:?} beside {others:?}"
                );
                inside.borrow_mut().push(mode);
                // Give the other callers time to try the lock.
                sleep(Duration::from_millis(2)).await;
                inside.borrow_mut().pop();
            })
            .await;
        }
    };
    join_all(
        cx.modes()
            .into_iter()
            .cycle()
            .take(12)
            .enumerate()
            .map(|(number, mode)| caller(number, mode)),
    )
    .await;
}

/// Asserts that a short wait for the lock times out with an error that names `owner` as the holder.
/// The check is retried, because a slow store may not report the holder before the wait times out.
pub(super) async fn times_out(request: impl Fn() -> LockRequest, owner: &str) {
    let wait = Duration::from_millis(300);
    until("a wait that names the holder", async || {
        let begin = Instant::now();
        let error = request().wait(wait).acquire().await.unwrap_err();
        let LockError::Busy {
            holder,
            remaining,
            waited,
            ..
        } = error
        else {
            return false;
        };
        assert!(wait <= waited && waited <= begin.elapsed(), "{waited:?}");
        holder == owner && remaining > LONG
    })
    .await;
}

async fn timeout_error_names_the_holder(cx: &Context) {
    let holder = hold(cx.other.lock("k")).await;
    times_out(|| cx.locks.lock("k"), "other").await;
    let first = waiter(cx.locks.lock("k")).await;
    times_out(|| cx.locks.lock("k"), "other").await;
    drop(holder);
    let _first = first.await.unwrap();
    let error = cx
        .locks
        .lock("k")
        .wait(Duration::from_millis(300))
        .acquire()
        .await
        .unwrap_err();
    assert!(
        error.is_busy() && error.to_string().contains("ours"),
        "{error}"
    );
}

async fn call_polled_after_its_deadline_returns_busy(cx: &Context) {
    let _holder = hold(cx.other.lock("k")).await;
    until("a call to hear of the holder", async || {
        let mut call = cx
            .locks
            .lock("k")
            .wait(Duration::from_millis(200))
            .acquire()
            .boxed();
        if call.as_mut().now_or_never().is_some() {
            return false;
        }
        // Let the wait time out while the call isn't being polled.
        sleep(Duration::from_millis(300)).await;
        call.await.unwrap_err().is_busy()
    })
    .await;
}

async fn a_call_gives_up_when_it_runs_out_of_either_retries_or_time(cx: &Context) {
    let _holder = hold(cx.other.lock("k")).await;
    // Repeat until the call reports a busy lock. It gives up after a single backoff delay, and a
    // slow store may not have replied by then.
    until("a refusal", async || {
        cx.locks
            .lock("k")
            .wait(TTL)
            .retry(1)
            .acquire()
            .await
            .unwrap_err()
            .is_busy()
    })
    .await;
    times_out(|| cx.locks.lock("k").retry(u32::MAX), "other").await;
}
