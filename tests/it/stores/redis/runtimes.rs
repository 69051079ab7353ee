//! Tests a lock manager that is used from several Tokio runtimes. Each runtime has one connection,
//! which closes when the runtime shuts down.

use futures_util::FutureExt;
use tokio::runtime::Builder;

use super::*;

/// Runs `work` on a new thread. It doesn't use `spawn_blocking`, because a hung blocking task would
/// prevent the test from failing.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(work);
    eventually("the thread", async || thread.is_finished()).await;
    thread.join().unwrap()
}

#[tokio::test]
async fn a_call_on_a_stopped_runtime_does_not_block_other_calls() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let request = manager.lock("k");
    on_thread(|| {
        let handle = Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .handle()
            .clone();
        let _inside = handle.enter();
        assert!(!matches!(request.acquire().now_or_never(), Some(Ok(_))));
    })
    .await;
    lock_and_release(&manager, "k").await;
}

/// Two lock managers share a store, and one shuts down while its watchdog is connecting.
#[tokio::test]
async fn stopping_another_managers_watchdog_does_not_fail_a_call() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    lock_and_release(&manager, "k").await;

    // Start connecting on a runtime that is never run again, so that the attempt stays pending
    // until the runtime shuts down.
    let store = manager.store();
    let thread = std::thread::Builder::new().name("distlock-watchdog".to_owned());
    let thread = thread.spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        assert!(runtime.block_on(async { store.connect().now_or_never().is_none() }));
        runtime
    });
    let watchdog = thread.unwrap().join().unwrap();

    let mut call = Box::pin(manager.lock("k").retry(0).acquire());
    assert!(call.as_mut().now_or_never().is_none());
    watchdog.shutdown_background();
    call.await.unwrap().release().await.unwrap();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn the_lock_of_a_dropped_call_is_released_even_if_its_runtime_is_idle() {
    let (server, link, manager) = proxied_fail_fast().await;
    let (idle, _link) = on_thread(move || {
        let idle = Builder::new_current_thread().enable_all().build().unwrap();
        link.arm("{k}", 0, Trip::LateReply(FOREVER));
        idle.block_on(
            futures_util::future::select(
                Box::pin(hold(manager.lock("k"))),
                Box::pin(link.tripped(1)),
            )
            .map(drop),
        );
        (idle, link)
    })
    .await;
    until_free(&server, "k").await;
    idle.shutdown_background();
}

#[tokio::test]
async fn concurrent_first_calls_share_a_connection() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = connect(&link.url()).await;
    for _ in 0..20 {
        let (before, barrier) = (link.connections(), Arc::new(std::sync::Barrier::new(8)));
        let runtime = Builder::new_multi_thread()
            .worker_threads(8)
            .enable_all()
            .build()
            .unwrap();
        let calls = (0..8).map(|key| {
            let (request, barrier) = (manager.lock(key.to_string()), barrier.clone());
            runtime.spawn(async move {
                barrier.wait();
                request.acquire().await?.release().await
            })
        });
        let outcomes = join_all(calls).await;
        runtime.shutdown_background();
        assert!(
            outcomes.iter().all(|outcome| matches!(outcome, Ok(Ok(())))),
            "{outcomes:?}"
        );
        assert_eq!(link.connections(), before + 1);
    }
}

#[tokio::test]
async fn runtime_shutdowns_leave_no_connections_or_locks() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    for round in 0..200 {
        let theirs = manager.clone();
        on_thread(move || {
            let runtime = Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            for number in 0..4 {
                let request = theirs.lock(format!("{round}/{number}"));
                runtime.spawn(async move { drop(request.acquire().await) });
            }
            // Vary the delay, so that runtimes shut down at every stage of connecting.
            std::thread::sleep(Duration::from_micros(round * 10));
        })
        .await;
    }

    eventually("all but three connections to be closed", async || {
        statistic(&server, "connected_clients").await <= 3
    })
    .await;
    eventually("all keys to be freed", async || server.dbsize().await == 0).await;
}
