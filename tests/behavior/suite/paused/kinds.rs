//! The kinds of calls that can be paused. Each function prepares the store for a new key, and returns
//! a call that hasn't been polled yet.

use distlock::{LockGuard, Schedule};
use futures_util::TryFutureExt;

use super::*;

/// A call on the lock manager `cx.locks`.
pub(super) type Prepared<'a> = LocalBoxFuture<'a, Result<(), LockError>>;

pub(super) type Kind = for<'a> fn(&'a Context, String) -> LocalBoxFuture<'a, Prepared<'a>>;

const MOMENT: Duration = Duration::from_millis(20);

/// The error of a charge whose outcome is unknown.
const TIMEOUT: LockError = LockError::NotInstalled;

fn call<'a, T: 'a>(call: impl Future<Output = Result<T, LockError>> + 'a) -> Prepared<'a> {
    Box::pin(call.map_ok(drop))
}

fn run<'a>(request: LockRequest) -> Prepared<'a> {
    call(request.run(returns(0)))
}

fn both(cx: &Context, key: &str) -> LockRequest {
    cx.locks.lock_all([key.to_owned(), format!("{key}b")])
}

/// Runs `call`, and releases the lock that it needs a moment later.
fn behind(holder: LockGuard, waiter: Prepared<'_>) -> Prepared<'_> {
    let release = async {
        sleep(MOMENT).await;
        holder.release().await
    };
    call(async { tokio::try_join!(waiter, release) })
}

/// Makes an at-most-once call that leaves its key in doubt.
async fn interrupt(locks: &LockManager, key: &str) -> Result<(), LockError> {
    let failure: Work<'_> = Box::pin(async { Err(TIMEOUT) });
    match once(locks.lock(key)).run(failure).await.unwrap_err() {
        LockError::NotInstalled => Ok(()),
        other => Err(other),
    }
}

/// Returns a job that another process runs. The cases share these jobs, because starting one takes a
/// while.
pub(super) async fn idle_job(cx: &Context, key: &str) -> String {
    let job = format!("job-{}", key.rsplit('-').next().unwrap());
    let exists = async || cx.other.job_status(&job).await.unwrap().is_some();
    if !exists().await {
        let yearly = Schedule::every(Duration::from_hours(365 * 24));
        let work = |_| async { Ok::<_, LockError>(()) };
        tokio::spawn(cx.other.lock(&job).ttl(LONG).schedule(yearly, work));
        until("the job", exists).await;
    }
    job
}

pub(super) async fn locking(cx: &Context, key: String) -> Prepared<'_> {
    run(cx.locks.lock(key))
}

pub(super) async fn locking_with_a_fencing_token(cx: &Context, key: String) -> Prepared<'_> {
    run(cx.locks.lock(key).fencing_token(true))
}

pub(super) async fn locking_several_keys(cx: &Context, key: String) -> Prepared<'_> {
    run(both(cx, &key))
}

pub(super) async fn reading(cx: &Context, key: String) -> Prepared<'_> {
    run(Read.of(cx.locks.lock(key)))
}

pub(super) async fn holding_a_permit(cx: &Context, key: String) -> Prepared<'_> {
    run(cx.locks.lock(key).permits(2))
}

pub(super) async fn holding_for_a_minimum_time(cx: &Context, key: String) -> Prepared<'_> {
    run(cx.locks.lock(key).min_hold(Duration::from_secs(2)))
}

pub(super) async fn retrying(cx: &Context, key: String) -> Prepared<'_> {
    let holder = hold(cx.other.lock(&key)).await;
    behind(holder, run(cx.locks.lock(key).retry(1_000)))
}

pub(super) async fn waiting(cx: &Context, key: String) -> Prepared<'_> {
    let holder = hold(cx.other.lock(&key)).await;
    behind(holder, run(cx.locks.lock(key).wait(TTL)))
}

pub(super) async fn waiting_for_several_keys(cx: &Context, key: String) -> Prepared<'_> {
    let holder = hold(cx.other.lock(format!("{key}b"))).await;
    behind(holder, run(both(cx, &key).wait(TTL)))
}

pub(super) async fn handing_over_a_hot_key(cx: &Context, key: String) -> Prepared<'_> {
    let holder = hold(cx.locks.lock(&key).wait(TTL)).await;
    let pairs = ["b", "c", "d"].map(|other| [key.clone(), format!("{key}{other}")]);
    let calls = pairs.map(|keys| run(cx.locks.lock_all(keys).wait(TTL)));
    behind(holder, call(futures_util::future::try_join_all(calls)))
}

pub(super) async fn nesting(cx: &Context, key: String) -> Prepared<'_> {
    let inner = run(both(cx, &key).fencing_token(true));
    call(cx.locks.lock(key).run(inner))
}

pub(super) async fn leading(cx: &Context, key: String) -> Prepared<'_> {
    call(cx.locks.lock(key).lead(|_| yield_now()))
}

pub(super) async fn suspending_and_resuming(cx: &Context, key: String) -> Prepared<'_> {
    call(async move {
        let ticket = cx.locks.lock(&key).acquire().await?.suspend(TTL).await?;
        cx.locks.extend(&key, &ticket, 2 * TTL).await?;
        run(cx.locks.lock(key).resume(ticket)).await
    })
}

pub(super) async fn saving_a_result(cx: &Context, key: String) -> Prepared<'_> {
    call(pay(cx.locks.lock(key), returns(1)))
}

pub(super) async fn saving_a_result_under_several_keys(cx: &Context, key: String) -> Prepared<'_> {
    call(pay(both(cx, &key), returns(1)))
}

pub(super) async fn replaying_a_result(cx: &Context, key: String) -> Prepared<'_> {
    pay(cx.other.lock(&key), returns(1)).await.unwrap();
    call(pay(cx.locks.lock(key), returns(2)))
}

pub(super) async fn charging(cx: &Context, key: String) -> Prepared<'_> {
    call(once(cx.locks.lock(key)).run(returns(1)))
}

pub(super) async fn failing_to_charge(cx: &Context, key: String) -> Prepared<'_> {
    call(async move { interrupt(&cx.locks, &key).await })
}

pub(super) async fn recovering(cx: &Context, key: String) -> Prepared<'_> {
    interrupt(&cx.other, &key).await.unwrap();
    let request = once(cx.locks.lock(key)).recover(TTL, || async { Ok(Some(1)) });
    call(request.run(returns(2)))
}

pub(super) async fn inspecting(cx: &Context, key: String) -> Prepared<'_> {
    call(cx.locks.status(key))
}

pub(super) async fn listing(cx: &Context, key: String) -> Prepared<'_> {
    let holder = hold(cx.other.lock(key)).await;
    call(async {
        cx.locks.list("").into_vec().await?;
        holder.release().await
    })
}

pub(super) async fn pinging(cx: &Context, _: String) -> Prepared<'_> {
    call(cx.locks.ping())
}

pub(super) async fn diagnosing(cx: &Context, _: String) -> Prepared<'_> {
    call(cx.locks.diagnose().map(Ok))
}

pub(super) async fn migrating(cx: &Context, _: String) -> Prepared<'_> {
    // Most stores have nothing to migrate, so the call needs a step at which it can be paused.
    call(cx.locks.migrate().and_then(|()| cx.locks.ping()))
}

pub(super) async fn revoking(cx: &Context, key: String) -> Prepared<'_> {
    let holder = hold(cx.other.lock(&key)).await;
    call(cx.locks.revoke(key).map_ok(|_| drop(holder)))
}

pub(super) async fn forgetting(cx: &Context, key: String) -> Prepared<'_> {
    pay(cx.other.lock(&key), returns(1)).await.unwrap();
    call(cx.locks.forget(key))
}

pub(super) async fn listing_doubts(cx: &Context, key: String) -> Prepared<'_> {
    interrupt(&cx.other, &key).await.unwrap();
    call(async move { cx.locks.doubts(&key).await })
}

pub(super) async fn deciding_doubts(cx: &Context, key: String) -> Prepared<'_> {
    interrupt(&cx.other, &key).await.unwrap();
    call(async move {
        let doubt = cx.locks.doubt(&key).await?.unwrap();
        let lookup = async { Ok::<Option<u32>, LockError>(None) };
        cx.locks.recover(&doubt, lookup).await?;
        if key.ends_with(['0', '2', '4']) {
            cx.locks.resolve(key, &1).await
        } else {
            cx.locks.forget_doubt(&doubt).await
        }
    })
}

pub(super) async fn inspecting_jobs(cx: &Context, key: String) -> Prepared<'_> {
    let job = idle_job(cx, &key).await;
    call(async move {
        cx.locks.job_status(&job).await?;
        cx.locks.jobs(&job).await
    })
}

pub(super) async fn pausing_and_resuming_a_job(cx: &Context, key: String) -> Prepared<'_> {
    let job = idle_job(cx, &key).await;
    call(async move {
        cx.locks.pause_job(&job, None).await?;
        cx.locks.resume_job(job).await
    })
}

pub(super) async fn triggering_a_job(cx: &Context, key: String) -> Prepared<'_> {
    call(cx.locks.trigger_job(idle_job(cx, &key).await))
}
