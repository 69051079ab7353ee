//! The table of late requests: each scenario runs once for every combination of a request that it
//! sends and a shape of fault, on the store's real client and server.
//!
//! A scenario only says what the callers do. The *subject* is the lock manager whose requests are
//! intercepted, and the *rival* is another process with a healthy connection. `stage.rs` delivers
//! the late request and checks the outcome, and `cases.rs` enumerates the cases.

mod cases;
mod ledger;
mod stage;

use std::collections::BTreeSet;
use std::sync::mpsc;

use distlock::{JobRun, Release, Schedule};

use self::cases::each_case;
use self::ledger::Ending::{Fails, IsDeclined, Succeeds};
use self::stage::{Stage, Step};
use super::at_most_once::once;
use super::*;
use crate::spy::Spy;

/// Registers each scenario as a test that runs its cases.
macro_rules! scenarios {
    ($($scenario:ident $(($($need:ident),+))?),+ $(,)?) => {
        pub(super) const TESTS: &[Test] = &[$(Test {
            path: concat!(module_path!(), "::", stringify!($scenario)),
            needs: &[$($(Capability::$need),+)?],
            run: |cx| Box::pin(each_case(cx, stringify!($scenario), |s| Box::pin($scenario(s)))),
        }),+];
    };
}

scenarios![
    two_calls_in_a_row,
    a_fencing_token_and_a_background_release,
    retrying,
    retrying_after_a_wrapper_has_lost_the_grant,
    waiting,
    retrying_on_several_keys,
    waiting_for_several_keys,
    waiting_for_a_permit(Shared),
    reading_beside_another_reader(Shared),
    retrying_behind_a_reader(Shared),
    handing_over,
    handing_over_a_hot_key,
    nesting_another_key,
    shutting_down,
    revoking,
    revoking_before_the_next_holder_suspends(Tickets),
    suspending(Tickets),
    extending(Tickets),
    extending_before_the_lock_is_resumed(Tickets),
    resuming(Tickets),
    saving_a_result_that_is_then_forgotten(Results),
    waiting_and_then_leaving_a_blocking_closure(Results),
    forgetting(Results),
    forgetting_a_key_that_has_no_result(Results),
    saving_twice_under_one_lock(Results),
    a_nested_save_that_is_given_up(Results, Clock),
    charging(Results),
    waiting_to_charge(Results),
    a_declined_charge(Results),
    resolving(Results),
    recovering(Results),
    forgetting_an_in_doubt_key(Results),
    sweeping(Results),
    running_a_job(Results),
];

const RETRIES: u32 = 1_000;
const SECOND: Duration = Duration::from_secs(1);

async fn two_calls_in_a_row(s: &Stage<'_>) {
    s.attempt(s.hold(s.subject.lock(s.a))).await;
    s.attempt(s.hold(s.subject.lock(s.a).wait(LONG))).await;
}

async fn a_fencing_token_and_a_background_release(s: &Stage<'_>) {
    let request = s.subject.lock(s.a).fencing_token(true);
    s.attempt(s.hold(request.release(Release::Background)))
        .await;
}

async fn retrying(s: &Stage<'_>) {
    let call = s.hold(s.subject.lock(s.a).retry(RETRIES));
    s.attempt_behind(s.rival(s.a), call).await;
}

/// The store knows of no unanswered request, although the call's first request has set the lock.
async fn retrying_after_a_wrapper_has_lost_the_grant(s: &Stage<'_>) {
    let spy = Spy::around(s.subject.store());
    let call = async {
        let locks = s.wrap(spy.clone()).await?;
        spy.inject(Fault::DropNextAnswer);
        s.hold(locks.lock(s.a).retry(RETRIES)).await
    };
    s.attempt(call).await;
}

async fn waiting(s: &Stage<'_>) {
    let call = s.hold(s.subject.lock(s.a).wait(LONG));
    s.attempt_behind(s.rival(s.a), call).await;
}

async fn retrying_on_several_keys(s: &Stage<'_>) {
    let call = s.hold(s.subject.lock_all([s.a, s.b, s.c]).retry(RETRIES));
    s.attempt_behind(s.rival(s.c), call).await;
}

async fn waiting_for_several_keys(s: &Stage<'_>) {
    let call = s.hold(s.subject.lock_all([s.a, s.c]).wait(LONG));
    s.attempt_behind(s.rival(s.c), call).await;
}

async fn waiting_for_a_permit(s: &Stage<'_>) {
    let call = s.hold(s.subject.lock(s.a).permits(1).wait(LONG));
    s.attempt_behind(s.rival(s.a).permits(1), call).await;
}

async fn reading_beside_another_reader(s: &Stage<'_>) {
    let other = hold(Read.of(s.rival(s.a))).await;
    s.attempt(s.hold(Read.of(s.subject.lock(s.a)))).await;
    other.release().await.unwrap();
}

async fn retrying_behind_a_reader(s: &Stage<'_>) {
    let call = s.hold(Write.of(s.subject.lock(s.a)).retry(RETRIES));
    s.attempt_behind(Read.of(s.rival(s.a)), call).await;
}

async fn handing_over(s: &Stage<'_>) {
    let calls = [(); 2].map(|()| s.hold(s.subject.lock(s.a).wait(LONG)));
    let both = join_all(calls).map(|outcomes| outcomes.into_iter().sum());
    s.attempt_behind(s.rival(s.a), both.boxed_local()).await;
}

/// The first call makes `b` the hot key. The second acquires `a` at its turn, and prefetches `c`.
async fn handing_over_a_hot_key(s: &Stage<'_>) {
    let keys = [vec![s.b], vec![s.a, s.b], vec![s.b, s.c]];
    let calls = keys.map(|keys| s.hold(s.subject.lock_all(keys).wait(LONG)));
    let all = join_all(calls).map(|outcomes| outcomes.into_iter().sum());
    s.attempt_behind(s.rival(s.b), all.boxed_local()).await;
}

async fn nesting_another_key(s: &Stage<'_>) {
    let inner = s.hold(s.subject.lock_all([s.a, s.b]).fencing_token(true));
    s.attempt(s.subject.lock(s.a).run(inner)).await;
}

async fn shutting_down(s: &Stage<'_>) {
    s.allow_loss();
    s.allow_leftover_locks();

    let (started, has_started) = oneshot::channel::<()>();
    let work = async {
        s.work().await;
        drop(started);
        pending().await
    };
    let call = s.subject.lock(s.a).run::<_, _, Step<'_>>(Box::pin(work));
    let shutdown = has_started.then(|_| s.subject.shutdown(Duration::ZERO));
    s.attempt(async { tokio::join!(call, shutdown).0 }).await;
}

async fn revoking(s: &Stage<'_>) {
    let holder = hold(s.rival(s.a)).await;
    s.command(s.attempt(s.subject.revoke(s.a))).await;
    drop(holder);
}

async fn revoking_before_the_next_holder_suspends(s: &Stage<'_>) {
    revoking(s).await;

    let ticket = hold(s.rival(s.a)).await.suspend(TTL).await.unwrap();
    s.deliver().await;
    s.hold(s.rival(s.a).resume(ticket)).await.unwrap();
}

async fn suspending(s: &Stage<'_>) {
    let suspend = async { s.subject.lock(s.a).acquire().await?.suspend(TTL).await };
    if let Some(ticket) = s.attempt(suspend).await {
        s.hold(s.rival(s.a).resume(ticket)).await.unwrap();
    }
}

/// Neither the subject's suspension nor its extension may undo the rival's longer extension.
async fn extending(s: &Stage<'_>) {
    let suspend = async { s.subject.lock(s.a).acquire().await?.suspend(TTL).await };
    let Some(ticket) = s.attempt(suspend).await else {
        return;
    };
    s.attempt(s.subject.extend(s.a, &ticket, 2 * TTL)).await;
    s.cx.other.extend(s.a, &ticket, 10 * TTL).await.unwrap();
    s.deliver().await;

    let holder = s.cx.other.status(s.a).await.unwrap().holders.remove(0);
    assert!(holder.remaining > Some(9 * TTL), "{holder:?}");
    s.hold(s.rival(s.a).resume(ticket)).await.unwrap();
}

async fn extending_before_the_lock_is_resumed(s: &Stage<'_>) {
    let ticket = hold(s.rival(s.a)).await.suspend(TTL).await.unwrap();
    s.attempt(s.subject.extend(s.a, &ticket, 2 * TTL)).await;
    s.hold(s.rival(s.a).resume(ticket)).await.unwrap();
}

async fn resuming(s: &Stage<'_>) {
    let ticket = hold(s.rival(s.a)).await.suspend(TTL).await.unwrap();
    let first = s.attempt(s.hold(s.subject.lock(s.a).resume(&ticket))).await;

    let second = s.hold(s.rival(s.a).resume(&ticket)).await;
    assert!(first.is_none() || second.is_err(), "a ticket worked twice");
}

async fn saving_a_result_that_is_then_forgotten(s: &Stage<'_>) {
    s.attempt(s.pay(s.subject.lock(s.a))).await;
    s.pay(s.rival(s.a)).await.unwrap();

    s.rival_forgets().await;
    s.pay(s.rival(s.a)).await.unwrap();
}

async fn waiting_and_then_leaving_a_blocking_closure(s: &Stage<'_>) {
    let call = async {
        let (_may_run, until_dropped) = mpsc::channel::<()>();
        let mut retained = None;
        let leave_closure = async {
            let lease = retained.insert(s.enter());
            drop(lease.spawn_blocking(move || until_dropped.recv()));
        };

        let request = s.subject.lock(s.a).wait(LONG);
        let paid = s.pay_after(request, Box::pin(leave_closure)).await?;
        s.check_exclusion(&retained.unwrap()).await;
        Ok(paid)
    };
    s.attempt_behind(s.rival(s.a), Box::pin(call)).await;
}

async fn forgetting(s: &Stage<'_>) {
    s.pay(s.rival(s.a)).await.unwrap();
    s.ledger.allow_any_outcome();
    s.command(s.attempt(s.subject.forget(s.a))).await;

    s.rival_forgets().await;
    s.pay(s.rival(s.a)).await.unwrap();
}

async fn forgetting_a_key_that_has_no_result(s: &Stage<'_>) {
    s.command(s.attempt(s.subject.forget(s.a))).await;
    s.pay(s.rival(s.a)).await.unwrap();
}

/// Both results are saved with the same token.
async fn saving_twice_under_one_lock(s: &Stage<'_>) {
    let pay = || s.pay_after(s.subject.lock(s.a), Box::pin(async {}));
    let work = async {
        pay().await?;
        s.ledger.allow_any_outcome();
        let forgets = async || s.subject.forget(s.a).await.is_ok();
        s.command(until("`forget`", forgets)).await;
        let paid = pay().await;
        s.work().await;
        paid
    };
    s.attempt(s.subject.lock(s.a).run::<_, _, Step<'_>>(Box::pin(work)))
        .await;
}

/// The watchdog gives up a save after the longer of `ttl` and `idempotent`, so both are short.
async fn a_nested_save_that_is_given_up(s: &Stage<'_>) {
    s.allow_loss();

    let work = async {
        let nested = s.subject.lock(s.a).idempotent(SECOND).name("work");
        let saved = nested.run(returns(1)).await;
        s.until_subject_is_idle().await;
        s.work().await;
        saved
    };
    let outer = s.subject.lock(s.a).ttl(2 * SECOND);
    s.attempt(outer.run::<_, _, Step<'_>>(Box::pin(work))).await;
}

async fn charging(s: &Stage<'_>) {
    s.attempt(s.charge(s.subject.lock(s.a), Succeeds)).await;
}

async fn waiting_to_charge(s: &Stage<'_>) {
    let call = s.charge(s.subject.lock(s.a).wait(LONG), Succeeds);
    s.attempt_behind(s.rival(s.a), call).await;
}

async fn a_declined_charge(s: &Stage<'_>) {
    s.attempt(s.charge(s.subject.lock(s.a), IsDeclined)).await;
    s.charge(s.rival(s.a), Fails).await.unwrap_err();
}

async fn resolving(s: &Stage<'_>) {
    clear_in_doubt_key(s, || s.subject.resolve(s.a, &0)).await;
    let _ = s.charge(s.rival(s.a), Succeeds).await;
}

async fn recovering(s: &Stage<'_>) {
    let request = once(s.subject.lock(s.a)).recover(TTL, || async { Ok(Some(0)) });
    clear_in_doubt_key(s, || request.run(returns(0))).await;
    let _ = s.charge(s.rival(s.a), Succeeds).await;
}

async fn forgetting_an_in_doubt_key(s: &Stage<'_>) {
    let forget = || async {
        let doubt = s.subject.doubt(s.a).await?.unwrap();
        s.subject.forget_doubt(&doubt).await
    };
    clear_in_doubt_key(s, forget).await;
    s.charge(s.rival(s.a), Fails).await.unwrap_err();
}

/// Leaves the key in doubt, and runs the subject's `command` on it. The rival then clears the key
/// for a new attempt, whether or not the command has worked.
async fn clear_in_doubt_key<T, F>(s: &Stage<'_>, command: impl FnOnce() -> F)
where
    F: Future<Output = Result<T, LockError>>,
{
    s.charge(s.rival(s.a), Fails).await.unwrap_err();
    s.ledger.allow_any_outcome();
    s.command(s.attempt(command())).await;
    s.rival_forgets().await;
}

/// A process sweeps the store when it starts, and finds a result that has expired.
async fn sweeping(s: &Stage<'_>) {
    s.pay(s.rival(s.a)).await.unwrap();
    s.ledger.allow_any_outcome();
    s.cx.fixture.age(&s.cx.namespace).await;

    let process = s.attempt(s.start_process()).await;
    if let Some(process) = &process {
        s.attempt(pay(process.lock(s.b), returns(0))).await;
        s.until_subject_is_idle().await;
    }

    s.rival_forgets().await;
    s.pay(s.rival(s.a)).await.unwrap();
}

/// The subject runs a job once and stops it, and then the rival takes over.
async fn running_a_job(s: &Stage<'_>) {
    let finished = RefCell::new(BTreeSet::new());
    let run_once = async |locks: &LockManager| {
        let has_run = tokio::sync::Notify::new();
        let (finished, has_run) = (&finished, &has_run);
        let job = move |run: JobRun| async move {
            s.work().await;
            let is_new = finished.borrow_mut().insert(run.due);
            has_run.notify_one();
            if !is_new {
                s.ledger.fail("a finished run was repeated");
            }
            Ok::<_, String>(())
        };

        let stop = async {
            has_run.notified().await;
            locks.stop_job(s.a).await;
            pending().await
        };
        tokio::select! {
            ended = locks.lock(s.a).schedule(Schedule::every(SECOND), job) => ended,
            never = stop => never,
        }
    };

    s.attempt(run_once(&s.subject)).await;
    run_once(&s.cx.other).await.unwrap();
}
