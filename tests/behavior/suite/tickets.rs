//! Tests suspending a lock and resuming it in another process with a ticket. The tests in
//! `sim/scenarios` check the exact timing.

use distlock::__private::lock_token;
use distlock::{LockGuard, Ticket};

use super::*;

tests![
    tickets_either_work_or_are_rejected_as_unsupported,
    only_one_of_many_concurrent_attempts_to_resume_a_lock_succeeds(Tickets),
    unknown_and_malformed_tickets_are_rejected_immediately(Tickets),
    used_and_expired_tickets_are_rejected(Tickets),
    an_expired_ticket_is_rejected_no_matter_who_holds_the_lock(Tickets),
    suspending_a_lost_lock_fails(Tickets),
    revoke_frees_a_suspended_lock(Tickets),
    a_lock_can_be_resumed_and_then_suspended_again_for_longer(Tickets),
    an_extension_keeps_the_ticket_and_never_shortens_the_suspension(Tickets),
    an_extension_does_not_bring_back_a_suspension_that_is_over(Tickets),
    a_cancelled_or_unanswered_extension_keeps_the_ticket(Tickets),
    an_extension_never_makes_a_concurrent_resume_or_revoke_fail(Tickets),
    a_resumed_lock_is_renewed(Tickets, Clock),
    the_fencing_token_increases_when_a_lock_is_resumed(Tickets, Fencing),
    waiters_stay_queued_while_a_lock_is_suspended_and_resumed(Tickets, Queue),
    an_annotated_function_reenters_a_resumed_lock(Tickets),
    suspend_and_resume_retry_after_a_lost_reply(Tickets, Fencing),
    dropping_a_suspend_or_resume_call_releases_the_lock(Tickets),
];

/// A well-formed ticket that was never issued.
const UNKNOWN: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";

async fn suspend(request: LockRequest) -> Ticket {
    suspend_guard(hold(request).await).await
}

async fn suspend_guard(guard: LockGuard) -> Ticket {
    guard.suspend(TTL).boxed().await.unwrap()
}

/// Resumes a lock, and releases it.
fn redeem(request: LockRequest, ticket: impl AsRef<str>) -> Work<'static> {
    request.resume(ticket).run(returns(7)).boxed()
}

async fn extend(locks: &LockManager, ticket: &str, duration: Duration) -> Result<(), LockError> {
    locks.extend("k", ticket, duration).boxed().await
}

/// Asserts that resuming `k` with `ticket` is rejected, and returns the error's HTTP status. The
/// request has a very long `wait`, so the test hangs unless the rejection is immediate.
async fn refusal(cx: &Context, ticket: impl AsRef<str>) -> u16 {
    let request = cx.other.lock("k").wait(TTL).retry(u32::MAX);
    match redeem(request, ticket).await {
        Err(error @ LockError::InvalidTicket { .. }) => error.http_status(),
        other => panic!("expected an invalid ticket, but got {other:?}"),
    }
}

async fn tickets_either_work_or_are_rejected_as_unsupported(cx: &Context) {
    let suspended = hold(cx.locks.lock("k")).await.suspend(TTL).boxed().await;
    if cx.has(Capability::Tickets) {
        let ticket = suspended.unwrap();
        assert_eq!(redeem(cx.other.lock("k"), ticket).await.unwrap(), 7);
        return;
    }

    let resumed = redeem(cx.other.lock("k"), UNKNOWN).await;
    for (error, method) in [
        (suspended.unwrap_err(), "suspend"),
        (resumed.unwrap_err(), "resume"),
        (extend(&cx.other, UNKNOWN, TTL).await.unwrap_err(), "extend"),
    ] {
        assert!(
            matches!(error, LockError::InvalidOption { option, .. } if option == method)
                && error.to_string().contains("can't pass a lock"),
            "{error}"
        );
    }
    cx.until_holders("k", 0).await;
}

async fn only_one_of_many_concurrent_attempts_to_resume_a_lock_succeeds(cx: &Context) {
    let issuer = cx.manager().await;
    let keys: Vec<_> = (0..10).map(|number| format!("k{number}")).collect();
    let tickets = join_all(keys.iter().map(|key| suspend(issuer.lock(key)))).await;
    issuer.shutdown(LONG).await;

    for (key, ticket) in keys.iter().zip(tickets) {
        let racers = [&cx.locks, &cx.other, &cx.locks, &cx.other];
        let outcomes = join_all(racers.map(|locks| redeem(locks.lock(key), &ticket))).await;
        let is_refused = |it: &&Outcome| matches!(it, Err(LockError::InvalidTicket { .. }));
        assert!(
            outcomes.iter().any(Result::is_ok) && outcomes.iter().filter(is_refused).count() == 3,
            "{outcomes:?}"
        );
    }
}

async fn unknown_and_malformed_tickets_are_rejected_immediately(cx: &Context) {
    let guard = hold(cx.locks.lock("k")).await;
    let old_token = lock_token(guard.lease()).to_owned();
    let ticket = suspend_guard(guard).await;
    let for_another_key = suspend(cx.locks.lock("j")).await;

    let status = cx.other.status("k").await.unwrap();
    assert!(status.holders[0].is_suspended(), "{status:?}");
    assert!(!format!("{status:?}").contains(ticket.as_ref()));
    let shown_token = status.holders[0].token.as_deref().unwrap();

    for wrong in [shown_token, &old_token, for_another_key.as_ref(), UNKNOWN] {
        assert_eq!(refusal(cx, wrong).await, 410, "{wrong}");
    }
    for junk in ["", "junk", &ticket.as_ref()[1..]] {
        assert_eq!(refusal(cx, junk).await, 400, "{junk}");
    }

    assert_eq!(refused(cx.other.lock("k")).await, "ours");
    redeem(cx.other.lock("k"), ticket).await.unwrap();
    redeem(cx.other.lock("j"), for_another_key).await.unwrap();
}

async fn used_and_expired_tickets_are_rejected(cx: &Context) {
    let used = suspend(cx.locks.lock("k")).await;
    let guard = hold(cx.other.lock("k").resume(&used)).await;
    assert_eq!(refusal(cx, &used).await, 410);
    guard.release().await.unwrap();
    assert_eq!(refusal(cx, &used).await, 410);

    // Let a suspension expire in real time. This also shows that the duration passed to `suspend`
    // replaces the lock's ttl.
    let guard = hold(cx.locks.lock("k")).await;
    let expired = guard.suspend(Duration::from_millis(100)).boxed().await;
    cx.until_holders("k", 0).await;
    assert_eq!(refusal(cx, expired.unwrap()).await, 410);
    assert_eq!(cx.holders("k").await, 0);
}

async fn an_expired_ticket_is_rejected_no_matter_who_holds_the_lock(cx: &Context) {
    let ticket = suspend(cx.locks.lock("k")).await;
    cx.expire("k").await;

    for mode in cx.modes() {
        let successor = hold(mode.of(cx.locks.lock("k")).wait(LONG)).await;
        assert_eq!(refusal(cx, &ticket).await, 410, "{mode:?}");
        successor.release().await.unwrap();
    }
}

async fn suspending_a_lost_lock_fails(cx: &Context) {
    for mode in cx.modes() {
        let key = format!("{mode:?}");
        let guard = hold(cx.locks.lock(&key)).await;
        cx.expire(&key).await;

        let successor = hold(mode.of(cx.other.lock(&key)).wait(LONG)).await;
        lost(guard.suspend(TTL).boxed().await);
        successor.release().await.unwrap();
    }

    let revoked = hold(cx.locks.lock("k")).await;
    cx.other.revoke("k").await.unwrap();
    let error = revoked.suspend(TTL).boxed().await.unwrap_err();
    assert!(
        matches!(
            error,
            LockError::Lost {
                reason: LostReason::Revoked,
                ..
            }
        ),
        "{error}"
    );
}

async fn revoke_frees_a_suspended_lock(cx: &Context) {
    for is_by_token in [false, true] {
        let ticket = suspend(cx.locks.lock("k")).await;
        let revoked = if is_by_token {
            let holder = cx.other.status("k").await.unwrap().holders.remove(0);
            cx.other.revoke_token("k", &holder.token.unwrap()).await
        } else {
            cx.other.revoke("k").await
        };

        assert_eq!(revoked.unwrap().len(), 1);
        assert_eq!(cx.holders("k").await, 0);
        assert_eq!(refusal(cx, ticket).await, 410);
    }
}

async fn a_lock_can_be_resumed_and_then_suspended_again_for_longer(cx: &Context) {
    let first = suspend(cx.locks.lock("k")).await;
    let guard = hold(cx.other.lock("k").resume(&first)).await;
    let second = guard.suspend(10 * TTL).boxed().await.unwrap();

    let holder = cx.locks.status("k").await.unwrap().holders.remove(0);
    assert!(holder.remaining > Some(9 * TTL), "{holder:?}");
    assert_eq!(holder.owner, "other");
    assert_eq!(refusal(cx, first).await, 410);
    redeem(cx.locks.lock("k"), second).await.unwrap();
}

async fn an_extension_keeps_the_ticket_and_never_shortens_the_suspension(cx: &Context) {
    let ticket = suspend(cx.locks.lock("k")).await.to_string();
    let clicks = [
        (&cx.other, 10),
        (&cx.locks, 2),
        (&cx.locks, 10),
        (&cx.other, 3),
    ];
    for outcome in join_all(clicks.map(|(locks, times)| extend(locks, &ticket, times * TTL))).await
    {
        outcome.unwrap();
    }
    extend(&cx.other, &ticket, TTL).await.unwrap();

    let too_long = extend(&cx.other, &ticket, Duration::MAX).await.unwrap_err();
    assert!(too_long.to_string().contains("24h"), "{too_long}");

    let holder = cx.locks.status("k").await.unwrap().holders.remove(0);
    assert!(
        holder.is_suspended() && holder.remaining > Some(9 * TTL),
        "{holder:?}"
    );
    redeem(cx.locks.lock("k"), ticket).await.unwrap();
}

async fn an_extension_does_not_bring_back_a_suspension_that_is_over(cx: &Context) {
    let status = async |ticket: &str| {
        let error = extend(&cx.other, ticket, 10 * TTL).await.unwrap_err();
        error.http_status()
    };
    assert_eq!((status("junk").await, status(UNKNOWN).await), (400, 410));

    let resumed = suspend(cx.locks.lock("k")).await;
    let guard = hold(cx.locks.lock("k").resume(&resumed)).await;
    assert_eq!(status(resumed.as_ref()).await, 410);
    guard.release().await.unwrap();
    assert_eq!(status(resumed.as_ref()).await, 410);

    let revoked = suspend(cx.locks.lock("k")).await;
    cx.other.revoke("k").await.unwrap();
    assert_eq!(status(revoked.as_ref()).await, 410);

    let guard = hold(cx.locks.lock("k")).await;
    let expired = guard.suspend(Duration::from_millis(100)).boxed().await;
    cx.until_holders("k", 0).await;
    assert_eq!(status(expired.unwrap().as_ref()).await, 410);
    assert_eq!(cx.holders("k").await, 0);
}

async fn a_cancelled_or_unanswered_extension_keeps_the_ticket(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let ticket = suspend(cx.other.lock("k")).await.to_string();

    spy.inject(Fault::DropNextAnswer);
    extend(&locks, &ticket, 2 * TTL).await.unwrap();
    assert_eq!(spy.requests(), ["transfer"; 2]);

    spy.inject(Fault::HoldAnswersTo("transfer"));
    let is_extended =
        async || cx.other.status("k").await.unwrap().holders[0].remaining > Some(9 * TTL);
    poll_until(
        extend(&locks, &ticket, 10 * TTL),
        until("the extension", is_extended),
    )
    .await;

    // A shutdown waits for any release that the cancellation has caused.
    locks.shutdown(LONG).await;
    redeem(cx.other.lock("k"), ticket).await.unwrap();
}

async fn an_extension_never_makes_a_concurrent_resume_or_revoke_fail(cx: &Context) {
    for _ in 0..10 {
        let ticket = suspend(cx.locks.lock("k")).await.to_string();
        let resuming = redeem(cx.other.lock("k"), &ticket);
        tokio::join!(extend(&cx.locks, &ticket, TTL), resuming)
            .1
            .unwrap();

        let ticket = suspend(cx.locks.lock("k")).await.to_string();
        let (_, revoked) = tokio::join!(extend(&cx.locks, &ticket, TTL), cx.other.revoke("k"));
        assert_eq!((revoked.unwrap().len(), cx.holders("k").await), (1, 0));
    }
}

async fn a_resumed_lock_is_renewed(cx: &Context) {
    let ticket = suspend(cx.locks.lock("k")).await;
    let guard = hold(cx.other.lock("k").ttl(SHORT_TTL).resume(ticket)).await;
    let first_deadline = Instant::now() + guard.lease().remaining();

    let holder = cx.locks.status("k").await.unwrap().holders.remove(0);
    assert!(!holder.is_suspended(), "{holder:?}");
    assert!(holder.remaining < Some(2 * SHORT_TTL), "{holder:?}");

    until("a renewal", async || {
        guard.lease().ensure_held().unwrap();
        Instant::now() + guard.lease().remaining() > first_deadline + SHORT_TTL / 4
    })
    .await;
    guard.release().await.unwrap();
}

async fn the_fencing_token_increases_when_a_lock_is_resumed(cx: &Context) {
    let fenced = |locks: &LockManager| locks.lock("k").fencing_token(true);
    let token = |guard: &LockGuard| guard.lease().fencing_token().unwrap();

    let guard = hold(fenced(&cx.locks)).await;
    let first = token(&guard);
    let guard = hold(fenced(&cx.other).resume(suspend_guard(guard).await)).await;
    let second = token(&guard);
    guard.release().await.unwrap();
    let third = token(&hold(fenced(&cx.locks)).await);

    assert!(first < second && second < third, "{first} {second} {third}");
}

async fn waiters_stay_queued_while_a_lock_is_suspended_and_resumed(cx: &Context) {
    let resumer = cx.manager().await;
    let guards = [
        hold(cx.locks.lock("free").wait(LONG)).await,
        acquire_from_the_queue(cx, "queued").await,
        acquire_by_hand_over(cx, "handed over").await,
    ];

    for guard in guards {
        let key = guard.lease().key().to_owned();
        let wait = |locks: &LockManager| start(locks.lock(&key).wait(LONG).run(returns(7)).boxed());
        let waiters = [wait(&cx.locks).await, wait(&cx.other).await];

        // After the suspension, the waiter on the same lock manager must join the store's queue
        // instead of taking over the lock.
        let ticket = suspend_guard(guard).await;
        cx.until_waiters(&key, 2).await;
        let guard = hold(resumer.lock(&key).resume(ticket)).await;
        assert!(!waiters.iter().any(tokio::task::JoinHandle::is_finished));

        guard.release().await.unwrap();
        for waiter in waiters {
            assert_eq!(waiter.await.unwrap().unwrap(), 7, "{key}");
        }
    }
}

async fn acquire_from_the_queue(cx: &Context, key: &str) -> LockGuard {
    let first = hold(cx.other.lock(key)).await;
    let second = waiter(cx.locks.lock(key)).await;
    cx.until_waiters(key, 1).await;
    first.release().await.unwrap();
    second.await.unwrap()
}

/// Acquires `key` by having another caller in the same process hand it over. That only happens
/// within 250 ms of the first acquisition, so this retries in case a slow machine misses the
/// window.
async fn acquire_by_hand_over(cx: &Context, key: &str) -> LockGuard {
    loop {
        let first = hold(cx.locks.lock(key).wait(LONG)).await;
        let token = lock_token(first.lease()).to_owned();
        let second = waiter(cx.locks.lock(key)).await;
        first.release().await.unwrap();

        let second = second.await.unwrap();
        if lock_token(second.lease()) == token {
            return second;
        }
        second.release().await.unwrap();
    }
}

async fn an_annotated_function_reenters_a_resumed_lock(cx: &Context) {
    #[distributed_lock(key = "k")]
    async fn book() -> Outcome {
        Ok(7)
    }

    let ticket = suspend(cx.other.lock("k")).await;
    assert!(book().await.unwrap_err().is_busy());

    let booked = cx.locks.lock("k").resume(ticket).run(book().boxed());
    assert_eq!(booked.boxed().await.unwrap(), 7);
    assert_eq!(cx.holders("k").await, 0);
}

async fn suspend_and_resume_retry_after_a_lost_reply(cx: &Context) {
    let transfers = |requests: Vec<_>| requests.into_iter().filter(|it| *it == "transfer").count();

    for method in ["transfer", "fencing_token"] {
        let (issuer, spy) = cx.spied().await;
        let guard = hold(issuer.lock("k")).await;
        spy.inject(Fault::DropNextAnswer);
        let ticket = suspend_guard(guard).await;
        assert_eq!(transfers(spy.requests()), 2);

        let (resumer, spy) = cx.spied().await;
        spy.inject(Fault::HoldAnswersTo(method));
        let call = start(redeem(resumer.lock("k").fencing_token(true), ticket)).await;
        until(method, async || spy.requests().contains(&method)).await;
        spy.inject(Fault::DropNextAnswer);

        assert_eq!(call.await.unwrap().unwrap(), 7);
        assert_eq!(transfers(spy.requests()), 2, "{method}");
    }
}

/// Drops a `suspend` call and then a `resume` call, each after the store has already replaced the
/// lock's token.
async fn dropping_a_suspend_or_resume_call_releases_the_lock(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let until_suspended = async |expected: bool| {
        until("the transfer", async || {
            cx.other.status("k").await.unwrap().holders[0].is_suspended() == expected
        })
        .await;
    };
    spy.inject(Fault::HoldAnswersTo("transfer"));

    let guard = hold(locks.lock("k")).await;
    poll_until(guard.suspend(TTL), until_suspended(true)).await;
    cx.until_holders("k", 0).await;

    let ticket = suspend(cx.other.lock("k").wait(LONG)).await;
    poll_until(redeem(locks.lock("k"), &ticket), until_suspended(false)).await;
    cx.until_holders("k", 0).await;
    assert_eq!(refusal(cx, ticket).await, 410);
}
