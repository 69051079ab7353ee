//! Checks that a store's size depends on its live data, and not on how long the service has run.
//!
//! The test runs a workload twice, and calls each run a *period*. A period exercises every feature
//! on new keys. Once a period's data has expired, the server must have no object whose name
//! contains one of those keys. Objects without a key in their name, such as watches, are counted
//! instead, and their counts must not grow from the first period to the second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use distlock::Schedule;
use distlock::store::{Acquired, Lock};

use super::at_most_once::{DECLINED, fails};
use super::*;
use crate::fixture::Object;

tests![expired_objects_do_not_accumulate(Url, Clock)];

const SECOND: Duration = Duration::from_secs(1);

/// The key of the scheduled job. Both periods use the same key, because a job's state is retained
/// for a year and so wouldn't expire during the test. Each run of the job still creates a new key.
const JOB: &str = "job";

/// The longest that a shutdown waits for a cleanup, measured from the start of the cleanup.
const CLEANUP_AT_SHUTDOWN: Duration = Duration::from_millis(250);

/// How many rounds of processes in a row may delete nothing. On ZooKeeper, each process checks 16
/// of the 256 folders at random, so a round of eight misses the last object 60 % of the time.
const MAX_IDLE_ROUNDS: u32 = 30;

async fn expired_objects_do_not_accumulate(test: &Context) {
    // Some counts cover the whole server, so this test needs dedicated servers.
    let cx = &test.on_other_servers().await;
    run_period(cx, "period1").await;
    until_keys_are_gone(test, cx).await;
    let first = settled_counts(cx).await;

    // Restart the time limit, because on a slow machine one period can use up most of it.
    test.restart_deadline();
    run_period(cx, "period2").await;
    until_keys_are_gone(test, cx).await;
    let begin = Instant::now();
    loop {
        let second = counts(cx).await;
        if !has_more(&second, &first) {
            break;
        }
        assert!(
            begin.elapsed() < LONG / 2,
            "objects pile up: {first:?} after one period, and {second:?} after two"
        );

        // Simulate more time passing, so that the next process starts another cleanup. PostgreSQL
        // may need two cleanups, because it deletes a lock's row only after the waiters' rows are
        // gone.
        cx.fixture.age(&cx.namespace).await;
    }
    if cx.has(Capability::Results) {
        let objects = cx.fixture.inventory(&cx.namespace).await;
        assert!(
            objects.iter().any(|it| it.name.contains("job@status")),
            "the job's state is live, and missing from {objects:?}"
        );
    }
}

/// Uses all features from three processes: one that keeps running, one that shuts down cleanly, and
/// one that exits without a shutdown.
async fn run_period(cx: &Context, period: &str) {
    let (polite, abrupt) = (process(cx).await, process(cx).await);
    let processes = [
        ("long", &cx.locks),
        ("polite", &polite),
        ("abrupt", &abrupt),
    ];
    let calls = processes.map(async |(name, locks)| {
        let prefix = format!("{period}-{name}");
        use_locks(cx, locks, &prefix).await;
        if cx.has(Capability::Results) {
            use_results(cx, locks, &prefix).await;
        }
    });
    let job = async {
        if cx.has(Capability::Results) {
            run_job(cx).await;
        }
    };
    tokio::join!(join_all(calls), job, crash(cx, period));
    polite.shutdown(LONG).await;
}

/// Connects a lock manager that simulates a separate process. The context doesn't keep a clone of
/// it, so dropping it stops it.
async fn process(cx: &Context) -> LockManager {
    cx.builder().build().await.unwrap()
}

async fn use_locks(cx: &Context, locks: &LockManager, prefix: &str) {
    let key = |name: &str| format!("{prefix}-{name}");
    for mode in cx.modes() {
        let key = key(&format!("{mode:?}"));
        under(mode.of(locks.lock(key)), yield_now()).await;
    }
    under(locks.lock_all([key("a"), key("b")]), yield_now()).await;
    under(locks.lock(key("fenced")).fencing_token(true), yield_now()).await;
    locks.lock(key("leader")).lead(|_| async {}).await.unwrap();

    let contended = key("contended");
    let holder = hold(cx.other.lock(&contended)).await;
    let next = waiter(locks.lock(&contended)).await;
    if cx.has(Capability::Queue) {
        cx.until_waiters(&contended, 1).await;
    }
    refused(locks.lock(&contended)).await;
    holder.release().await.unwrap();
    next.await.unwrap().release().await.unwrap();

    let revoked = hold(locks.lock(key("revoked"))).await;
    assert_eq!(cx.other.revoke(key("revoked")).await.unwrap().len(), 1);
    revoked.release().await.unwrap();
}

/// Makes idempotent and at-most-once calls. The at-most-once calls write in-progress markers that
/// expire after a year. None of the keys stays in doubt, so the markers must be removed long before
/// that.
async fn use_results(cx: &Context, locks: &LockManager, prefix: &str) {
    let key = |name: &str| format!("{prefix}-{name}");
    let charge = async |name, work| {
        let request = locks
            .lock(key(name))
            .idempotent(TTL)
            .name("work")
            .at_most_once();
        request
            .keep_doubt(365 * 86_400 * SECOND)
            .definite(|error| matches!(error, LockError::AlreadyInstalled))
            .run::<Work<'static>>(work)
            .await
    };
    pay(locks.lock(key("paid")), returns(1)).await.unwrap();
    charge("charged", returns(1)).await.unwrap();
    charge("declined", fails(DECLINED)).await.unwrap_err();
    for name in ["resolved", "forgotten"] {
        charge(name, fails(LockError::NotInstalled))
            .await
            .unwrap_err();
    }
    assert!(cx.other.resolve(key("resolved"), &1).await.unwrap());
    at_most_once::clear_doubt(&cx.other, &key("forgotten")).await;
}

/// Runs the job twice on its schedule, then pauses it and triggers it once.
async fn run_job(cx: &Context) {
    let (locks, runs) = (process(cx).await, Arc::new(AtomicU32::new(0)));
    let job = locks.lock(JOB).schedule(Schedule::every(SECOND), |_| {
        runs.fetch_add(1, Ordering::Relaxed);
        async { Ok::<_, LockError>(()) }
    });
    let operator = async {
        until("two runs", async || runs.load(Ordering::Relaxed) >= 2).await;
        cx.other.pause_job(JOB, None).await.unwrap();
        // Retry the trigger, because on a slow machine it may be withdrawn before the job's process
        // picks it up.
        until("a triggered run", async || {
            let trigger = cx.other.trigger_job(JOB).await.unwrap();
            trigger.wait().await.is_ok()
        })
        .await;
        assert!(cx.other.resume_job(JOB).await.unwrap());
        locks.shutdown(LONG).await;
    };
    tokio::join!(job, operator).0.unwrap();
}

/// Leaves behind a lock that is never renewed or released. This uses the store directly, because a
/// lock manager would release it.
async fn crash(cx: &Context, period: &str) {
    let (store, key) = (process(cx).await.store(), format!("{period}-crashed"));
    let token = uuid::Uuid::new_v4().to_string();
    let mut lock = Lock::new(&key, &token, 2 * SECOND);
    lock.timeout = LONG;
    // Retry, because on a slow machine a lease this short can expire before it is granted.
    until("the lock", async || {
        matches!(store.acquire(&[lock]).await, Ok(Acquired::Granted(_)))
    })
    .await;
}

/// Repeatedly simulates the passage of time and starts short-lived processes, until their cleanup
/// has deleted every object that belongs to one of the test's keys or to a job run.
async fn until_keys_are_gone(test: &Context, cx: &Context) {
    let is_dead = |object: &Object| {
        let run = object.name.split_once("job@").map(|(_, run)| run);
        object.name.contains("period") || run.is_some_and(|run| run.starts_with(char::is_numeric))
    };
    let (mut fewest, mut fell, mut idle_rounds) = (usize::MAX, Instant::now(), 0);
    let mut lifetime = Duration::ZERO;
    loop {
        let round = Instant::now();
        test.restart_deadline();
        cx.fixture.age(&cx.namespace).await;
        let is_slow = run_short_processes(cx, lifetime).await >= CLEANUP_AT_SHUTDOWN;
        let mut left = cx.fixture.inventory(&cx.namespace).await;
        left.retain(is_dead);
        if left.is_empty() {
            return;
        }

        if left.len() < fewest {
            (fewest, fell, idle_rounds) = (left.len(), Instant::now(), 0);
        } else {
            idle_rounds += 1;
        }
        assert!(
            fell.elapsed() < LONG || idle_rounds < MAX_IDLE_ROUNDS,
            "objects are left: {left:?}"
        );

        // On a slow machine, the shutdowns reach their limit and cut off every cleanup. Let the
        // next processes live longer only if connecting and shutting down took at least that limit.
        lifetime = if is_slow {
            CLEANUP_AT_SHUTDOWN * idle_rounds
        } else {
            Duration::ZERO
        };
        // Pause to leave CPU time for the other tests.
        sleep(round.elapsed().min(SECOND)).await;
    }
}

/// Starts eight processes, and shuts each one down `lifetime` after it has connected. Returns how
/// long it took to connect them and shut them down.
async fn run_short_processes(cx: &Context, lifetime: Duration) -> Duration {
    let begin = Instant::now();
    let run = async |_| {
        let locks = process(cx).await;
        if !lifetime.is_zero() {
            sleep(lifetime).await;
        }
        locks.shutdown(LONG).await;
    };

    join_all((0..8).map(run)).await;
    begin.elapsed().saturating_sub(lifetime)
}

type Counts = BTreeMap<&'static str, usize>;

/// Returns the object counts once they haven't decreased for four seconds. If the cleanup hasn't
/// finished by then, the baseline is too high, which makes the test less strict but can't fail it.
async fn settled_counts(cx: &Context) -> Counts {
    let (mut last, mut fell) = (counts(cx).await, Instant::now());
    while fell.elapsed() < 4 * SECOND {
        let next = counts(cx).await;
        if has_more(&last, &next) {
            fell = Instant::now();
        }
        last = next;
    }
    last
}

/// Lets a new process clean up, and then counts the objects of each kind.
async fn counts(cx: &Context) -> Counts {
    let locks = process(cx).await;
    // Sleep, because the cleanup runs in the background and doesn't signal when it has finished.
    sleep(SECOND).await;
    locks.shutdown(LONG).await;
    let mut counts = Counts::new();
    for object in cx.fixture.inventory(&cx.namespace).await {
        *counts.entry(object.kind).or_default() += 1;
    }
    counts
}

/// Returns whether `counts` has more objects of some kind than `other`.
fn has_more(counts: &Counts, other: &Counts) -> bool {
    counts
        .iter()
        .any(|(kind, count)| Some(count) > other.get(kind))
}
