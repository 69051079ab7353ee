//! Tests that `LockManager::recover` resolves in-doubt keys even if the original call is never
//! retried. The caller provides a *lookup*, which searches for the result of the earlier attempt.

use distlock::{Doubt, Recovery};

use super::at_most_once::{
    assert_mark_ends_with_result, charge, fails, leave_in_doubt, must_not_run, once,
};
use super::*;

tests![
    a_result_found_by_a_recovery_lookup_is_returned_to_later_calls(Results),
    the_key_stays_in_doubt_if_a_recovery_lookup_finds_nothing_before_the_settle_time(Results),
    the_settle_time_defaults_to_one_day(Results),
    work_does_not_run_twice_if_only_the_second_recovery_lookup_finds_the_result(Results),
    resolve_can_still_save_a_result_after_a_recovery_lookup_has_found_nothing(Results),
    a_retry_repeats_the_recovery_lookup_once_before_running_the_work_again(Results),
    recover_skips_a_key_whose_state_has_changed(Results),
    a_failed_recovery_lookup_leaves_the_key_in_doubt(Results),
    retries_are_rejected_while_a_recovery_lookup_is_running(Results),
    recover_leaves_a_running_attempt_alone_even_if_it_has_lost_its_lock(Results),
    a_new_process_can_recover_an_in_doubt_key_after_the_settle_time(Results)
];

type Recovered = Result<Recovery<u32>, LockError>;

/// Leaves `k` in doubt, using a call with the given `settle` time.
async fn doubt_with(cx: &Context, settle: Duration) -> Doubt {
    let request = once(cx.locks.lock("k")).recover(settle, || async { Ok(None) });
    let failed = request.run(fails(LockError::NotInstalled)).await;
    assert!(matches!(failed, Err(LockError::NotInstalled)), "{failed:?}");
    cx.other.doubt("k").await.unwrap().unwrap()
}

async fn finds(locks: &LockManager, doubt: &Doubt, found: Option<u32>) -> Recovery<u32> {
    let recovered: Recovered = locks.recover(doubt, async { Ok(found) }).await;
    recovered.unwrap()
}

async fn is_in_doubt(cx: &Context) -> bool {
    cx.other.doubt("k").await.unwrap().is_some()
}

async fn a_result_found_by_a_recovery_lookup_is_returned_to_later_calls(cx: &Context) {
    let doubt = doubt_with(cx, TTL).await;

    let lookup = async {
        let seen = Lease::current().unwrap().doubt().unwrap();
        assert_eq!((seen.since, &seen.token), (doubt.since, &doubt.token));
        Ok(Some(5))
    };
    let recovered: Recovered = cx.other.recover(&doubt, lookup).await;
    assert_eq!(recovered.unwrap(), Recovery::Found(5));

    assert_mark_ends_with_result(cx, "after `recover`").await;
    assert_eq!(charge(cx.locks.lock("k"), must_not_run()).await.unwrap(), 5);
}

async fn the_key_stays_in_doubt_if_a_recovery_lookup_finds_nothing_before_the_settle_time(
    cx: &Context,
) {
    let settle = Duration::from_secs(1);
    let began = Instant::now();
    let doubt = doubt_with(cx, settle).await;

    // This lookup normally starts before `settle` has passed, and finishes afterwards. On a slow
    // machine it may start late, so both outcomes are checked.
    let mut lookup_began = None;
    let slow = async {
        lookup_began = Some(began.elapsed());
        sleep(2 * settle).await;
        Ok(None)
    };
    let recovered: Recovered = cx.other.recover(&doubt, slow).await;
    if recovered.unwrap() == Recovery::NotDone {
        assert!(lookup_began >= Some(settle), "{lookup_began:?}");
    } else {
        assert!(is_in_doubt(cx).await);
        assert_eq!(finds(&cx.other, &doubt, None).await, Recovery::NotDone);
    }

    assert_eq!(charge(cx.locks.lock("k"), returns(2)).await.unwrap(), 2);
}

async fn the_settle_time_defaults_to_one_day(cx: &Context) {
    leave_in_doubt(cx.locks.lock("k")).await;
    let doubt = cx.other.doubt("k").await.unwrap().unwrap();

    let recovered = finds(&cx.other, &doubt, None).await;
    let hours = Duration::from_hours(23);
    assert!(
        matches!(recovered, Recovery::TooEarly { retry_after } if retry_after > hours),
        "{recovered:?}"
    );
    assert!(is_in_doubt(cx).await);
}

async fn work_does_not_run_twice_if_only_the_second_recovery_lookup_finds_the_result(cx: &Context) {
    let doubt = doubt_with(cx, Duration::ZERO).await;
    assert_eq!(finds(&cx.other, &doubt, None).await, Recovery::NotDone);

    // From an operator's point of view, the key is no longer in doubt.
    assert!(!is_in_doubt(cx).await);
    assert_eq!(cx.other.doubts("").await.unwrap(), []);
    assert_eq!(finds(&cx.other, &doubt, Some(9)).await, Recovery::Changed);
    assert!(!cx.other.forget_doubt(&doubt).await.unwrap());

    // If one retry's lookup fails, the next retry must still run its own lookup.
    let retry = || once(cx.locks.lock("k"));
    let failing = retry().recover(TTL, || async { Err(LockError::AlreadyInstalled) });
    failing.run(must_not_run()).await.unwrap_err();

    let finding = retry().recover(TTL, || async { Ok(Some(5)) });
    assert_eq!(finding.run(must_not_run()).await.unwrap(), 5);
    assert_mark_ends_with_result(cx, "after the retry").await;
}

async fn resolve_can_still_save_a_result_after_a_recovery_lookup_has_found_nothing(cx: &Context) {
    let doubt = doubt_with(cx, Duration::ZERO).await;
    assert_eq!(finds(&cx.other, &doubt, None).await, Recovery::NotDone);

    assert!(cx.other.resolve("k", &9).await.unwrap());
    assert_eq!(charge(cx.locks.lock("k"), must_not_run()).await.unwrap(), 9);
}

/// The retry must run the work again, even though its fingerprint differs from the first call's and
/// its own `settle` time hasn't passed.
async fn a_retry_repeats_the_recovery_lookup_once_before_running_the_work_again(cx: &Context) {
    let request = |cents: u64| {
        let request = cx.locks.lock("k").idempotent(TTL).name("work");
        request.fingerprint(&cents).at_most_once()
    };
    let first = request(100).recover(Duration::ZERO, || async { Ok(None) });
    first.run(fails(LockError::NotInstalled)).await.unwrap_err();
    let doubt = cx.other.doubt("k").await.unwrap().unwrap();
    assert_eq!(finds(&cx.other, &doubt, None).await, Recovery::NotDone);

    let mut questions = 0;
    let retry = request(200).recover(TTL, || {
        questions += 1;
        async { Ok(None) }
    });
    assert_eq!(retry.run(returns(2)).await.unwrap(), 2);
    assert_eq!(questions, 1);
}

async fn recover_skips_a_key_whose_state_has_changed(cx: &Context) {
    let is_left_alone = async |doubt: &Doubt| {
        let recovered: Recovered = cx.other.recover(doubt, async { unreachable!() }).await;
        assert_eq!(recovered.unwrap(), Recovery::Changed);
    };

    let first = doubt_with(cx, Duration::ZERO).await;
    let second = doubt_with(cx, Duration::ZERO).await;
    is_left_alone(&first).await;
    assert!(is_in_doubt(cx).await);

    assert!(cx.other.resolve("k", &5).await.unwrap());
    is_left_alone(&second).await;
    assert_eq!(charge(cx.locks.lock("k"), must_not_run()).await.unwrap(), 5);

    assert!(cx.other.forget("k").await.unwrap());
    is_left_alone(&second).await;
}

async fn a_failed_recovery_lookup_leaves_the_key_in_doubt(cx: &Context) {
    let doubt = doubt_with(cx, Duration::ZERO).await;

    let lookup = async { Err(LockError::AlreadyInstalled) };
    let failed: Recovered = cx.other.recover(&doubt, lookup).await;
    assert!(
        matches!(failed, Err(LockError::AlreadyInstalled)),
        "{failed:?}"
    );

    assert_eq!(finds(&cx.other, &doubt, None).await, Recovery::NotDone);
}

async fn retries_are_rejected_while_a_recovery_lookup_is_running(cx: &Context) {
    let doubt = doubt_with(cx, Duration::ZERO).await;

    let lookup = async {
        let retry = once(cx.locks.lock("k")).recover(Duration::ZERO, || async { Ok(None) });
        assert!(retry.run(must_not_run()).await.unwrap_err().is_busy());
        Ok(None)
    };
    let recovered: Recovered = cx.other.recover(&doubt, lookup).await;
    assert_eq!(recovered.unwrap(), Recovery::NotDone);
}

async fn recover_leaves_a_running_attempt_alone_even_if_it_has_lost_its_lock(cx: &Context) {
    let running = Call::of(|work| {
        let request = once(cx.locks.lock("k").on_lost(OnLost::Finish));
        request
            .recover(Duration::ZERO, || async { Ok(None) })
            .run(work)
            .boxed()
    })
    .await;
    cx.expire("k").await;
    let doubt = cx.other.doubt("k").await.unwrap().unwrap();

    let recovered = finds(&cx.other, &doubt, None).await;
    assert!(
        matches!(recovered, Recovery::TooEarly { .. }),
        "{recovered:?}"
    );

    assert_eq!(running.finish().await.unwrap(), 7);
    let retry = charge(cx.other.lock("k").wait(LONG), must_not_run());
    assert_eq!(retry.await.unwrap(), 7);
}

/// Each attempt uses a new lock manager that has never seen the in-progress marker. This simulates
/// a recovery command that runs on a schedule.
async fn a_new_process_can_recover_an_in_doubt_key_after_the_settle_time(cx: &Context) {
    let doubt = doubt_with(cx, Duration::from_secs(1)).await;

    until("the end of the doubt", async || {
        match finds(&cx.manager().await, &doubt, None).await {
            Recovery::TooEarly { retry_after } => sleep(retry_after).await,
            ended => assert_eq!(ended, Recovery::NotDone),
        }
        !is_in_doubt(cx).await
    })
    .await;
}
