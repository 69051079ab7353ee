//! Tests that locks keep working when the application's runtime shuts down, is blocked, or has
//! multiple threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::Builder;

use super::*;

tests![
    leases_are_renewed_even_if_their_runtime_shuts_down_or_is_blocked(Clock),
    a_guard_dropped_outside_a_runtime_releases_its_lock,
    shutting_down_a_runtime_releases_the_locks_of_its_tasks,
    a_manager_still_works_after_the_runtime_that_built_it_shuts_down,
    locks_belong_to_tasks_rather_than_threads,
    a_waiter_on_a_blocked_runtime_does_not_block_later_waiters(Queue),
    the_number_of_connections_stays_within_limits_when_many_runtimes_share_a_manager(Proxies)
];

/// Runs `work` on a new runtime, and shuts the runtime down afterwards.
async fn on_new_runtime<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let run = || {
        Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap()
            .block_on(work)
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

async fn leases_are_renewed_even_if_their_runtime_shuts_down_or_is_blocked(cx: &Context) {
    let guard = on_new_runtime(hold(cx.locks.lock("ended").ttl(SHORT_TTL))).await;
    // This blocks the only thread of the test's runtime for longer than both leases.
    under(cx.locks.lock("blocked").ttl(SHORT_TTL), async {
        std::thread::sleep(SHORT_TTL);
    })
    .await;
    assert!(guard.lease().is_held());
    assert_eq!(
        [cx.holders("ended").await, cx.holders("blocked").await],
        [1, 0]
    );
}

async fn a_guard_dropped_outside_a_runtime_releases_its_lock(cx: &Context) {
    for mode in cx.modes() {
        let guard = on_new_runtime(hold(mode.of(cx.locks.lock("k")).wait(LONG))).await;
        std::thread::spawn(|| drop(guard)).join().unwrap();
    }
}

async fn shutting_down_a_runtime_releases_the_locks_of_its_tasks(cx: &Context) {
    let calls: Vec<_> = (0..5)
        .map(|key| Call::start(cx.locks.lock(key.to_string())))
        .collect();
    on_new_runtime(join_all(calls)).await;
    drop(hold(cx.locks.lock("1").wait(LONG)).await);
}

async fn a_manager_still_works_after_the_runtime_that_built_it_shuts_down(cx: &Context) {
    let locks = on_new_runtime(cx.builder().build()).await.unwrap();
    let cycle = |key: String| {
        let (first, second) = (locks.lock(&key), locks.lock(&key));
        async move {
            let guard = hold(first).await;
            refused(second).await;
            guard.release().await.unwrap();
        }
    };
    for round in 0..2 {
        let [one, other, here] = ["a", "b", "c"].map(|key| cycle(format!("{key}{round}")));
        tokio::join!(on_new_runtime(one), on_new_runtime(other), here);
    }
}

async fn locks_belong_to_tasks_rather_than_threads(cx: &Context) {
    #[distributed_lock(key = "k", global, retry = 4294967295, backoff = "5ms..20ms")]
    async fn work(is_inside: Arc<AtomicBool>, nested: LockRequest) -> Outcome {
        assert!(
            !is_inside.swap(true, Ordering::SeqCst),
            "two bodies at once"
        );
        for _ in 0..100 {
            yield_now().await;
        }
        is_inside.store(false, Ordering::SeqCst);
        nested.run(returns(1)).await
    }
    let is_inside = Arc::new(AtomicBool::new(false));
    let calls: Vec<_> = (0..8)
        .map(|_| {
            cx.locks
                .scope(work(is_inside.clone(), cx.locks.lock("k")))
                .boxed()
        })
        .collect();
    let tasks: Vec<_> = calls
        .into_iter()
        .map(|call| async { tokio::spawn(call).await.unwrap().unwrap() }.boxed())
        .collect();
    on_new_runtime(join_all(tasks)).await;
}

async fn a_waiter_on_a_blocked_runtime_does_not_block_later_waiters(cx: &Context) {
    let ((locks, spy), holder) = (cx.spied().await, hold(cx.other.lock("k")).await);
    let ((blocks, is_blocked), (unblock, unblocked)) =
        (oneshot::channel(), std::sync::mpsc::channel());
    let mut call = locks.lock("k").wait(LONG).run(returns(1)).boxed();
    let stuck = tokio::task::spawn_blocking(move || {
        Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(async {
                poll_until(&mut call, spy.until_queued("k")).await;
                blocks.send(()).unwrap();
                unblocked.recv().unwrap();
                call.await
            })
    });
    is_blocked.await.unwrap();
    let next = waiter(locks.lock("k")).await;
    drop(holder);
    drop(next.await.unwrap());
    unblock.send(()).unwrap();
    stuck.await.unwrap().unwrap();
}

/// Each worker has its own runtime, as in actix-web.
async fn the_number_of_connections_stays_within_limits_when_many_runtimes_share_a_manager(
    cx: &Context,
) {
    cx.other.shutdown(LONG).await;
    let is_redis = cx.url().starts_with("red");
    for workers in [1, 16, 64] {
        // Keep every runtime alive until all workers have finished.
        let all_done = Arc::new(Barrier::new(workers + 1));
        let threads: Vec<_> = (0..workers)
            .map(|worker| {
                let work = work_of(cx.locks.clone(), worker, all_done.clone());
                let runtime = Builder::new_current_thread().enable_all().build().unwrap();
                tokio::task::spawn_blocking(move || runtime.block_on(work))
            })
            .collect();
        let mut most = 0;
        let mut done = std::pin::pin!(all_done.wait());
        loop {
            most = most.max(cx.servers().connections().await);
            let pause = Duration::from_millis(5);
            if tokio::time::timeout(pause, &mut done).await.is_ok() {
                break;
            }
        }
        for thread in threads {
            thread.await.unwrap();
        }
        let store = std::thread::current();
        println!(
            "{}: {workers} workers, {most} connections",
            store.name().unwrap()
        );
        // The Redis store uses one connection per runtime, and opens more if a slow machine causes
        // retries.
        let limit = if is_redis {
            cx.servers().proxies().len() * (2 * workers + 12)
        } else {
            12
        };
        assert!(most <= limit, "{most} connections with {workers} workers");
    }
}

/// Runs four calls concurrently. Three use keys that belong to this worker, and the fourth competes
/// for its key with another worker.
async fn work_of(locks: LockManager, worker: usize, all_done: Arc<Barrier>) {
    let keys = (0..3).map(|task| format!("{worker}:{task}"));
    let keys = keys.chain([format!("pair:{}", worker / 2)]);
    let calls = keys.map(|key| locks.lock(key).wait(LONG).run(returns(1)));
    let outcomes = join_all(calls).await;
    all_done.wait().await;
    for outcome in outcomes {
        outcome.unwrap();
    }
}
