//! Tests for `release = background`. Each runtime has its own connection, so a request may overtake
//! a release.

use distlock::{LockEventKind, Release, distributed_lock};
use std::future::{Ready, ready};
use tokio::runtime::{Builder, Runtime};

use super::*;

/// How long a command or a reply is delayed.
const LATE: Duration = Duration::from_millis(300);

fn request(manager: &LockManager) -> LockRequest {
    manager.lock("k").release(Release::Background)
}

fn done() -> Ready<Result<(), Failure>> {
    ready(Ok(()))
}

/// Delays the next call's release. The proxy lets the first command for the lock's key through,
/// because that is the acquisition, and delays the second.
fn delay_release(link: &Proxy) {
    link.arm(&redis_key("k"), 1, Trip::Late(LATE));
}

#[tokio::test]
async fn a_call_returns_without_waiting_for_the_reply_to_its_release() {
    #[distributed_lock(key = "k", global, release = background)]
    async fn annotated(body: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
        body.await
    }
    for (way, default) in [Release::Confirmed, Release::Confirmed, Release::Background]
        .into_iter()
        .enumerate()
    {
        let server = Server::start().await;
        let manager = builder(server.url())
            .command_timeout(FOREVER)
            .release(default)
            .build()
            .await
            .unwrap();
        let body = async {
            server.freeze();
            Ok(())
        };
        match way {
            0 => soon("the attribute", manager.scope(annotated(body)))
                .await
                .unwrap(),
            1 => soon("the request", request(&manager).run(body))
                .await
                .unwrap(),
            _ => soon("the default", manager.lock("k").run(body))
                .await
                .unwrap(),
        }
    }
}

/// Each call must succeed without retrying, even if the previous call's release is still in flight.
#[tokio::test]
async fn the_next_call_acquires_the_lock_even_if_the_previous_release_is_still_in_flight() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    for round in 0..200 {
        request(&manager)
            .run(done())
            .await
            .unwrap_or_else(|error| panic!("call {round}: {error:?}"));
    }
    manager.shutdown(FOREVER).await;
    assert_eq!(server.dbsize().await, 0);
}

/// Makes a call on a separate runtime, and returns that runtime, which is now idle.
async fn call_elsewhere(manager: &LockManager) -> Runtime {
    let manager = manager.clone();
    let call = move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            warm_up(&manager).await;
            request(&manager).run(done()).await.unwrap();
        });
        runtime
    };
    tokio::task::spawn_blocking(|| std::thread::spawn(call).join().unwrap())
        .await
        .unwrap()
}

/// Makes a call on another runtime and delays its release, so that the release is still in flight
/// when this function returns. Each runtime has its own connection.
async fn releasing_late() -> (Server, Proxy, LockManager, Runtime) {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = connect(&link.url()).await;
    let other = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let theirs = manager.clone();
    other
        .spawn(async move { warm_up(&theirs).await })
        .await
        .unwrap();
    warm_up(&manager).await;

    delay_release(&link);
    other
        .spawn(request(&manager).run(done()))
        .await
        .unwrap()
        .unwrap();
    link.tripped(1).await;
    (server, link, manager, other)
}

#[rstest]
#[case::once(false, Duration::ZERO)]
#[case::waiting(true, Duration::ZERO)]
#[case::late_refusal(false, 3 * LATE)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "races a clock"]
async fn a_delayed_release_does_not_fail_local_calls_for_the_same_key(
    #[case] waits: bool,
    #[case] delay: Duration,
) {
    let (_server, link, manager, other) = releasing_late().await;
    link.arm(&redis_key("k"), 0, Trip::LateReply(delay));
    let outcome = if waits {
        request(&manager).wait(LONG)
    } else {
        request(&manager)
    }
    .run(done())
    .await;
    other.shutdown_background();
    outcome.unwrap();
}

#[tokio::test]
async fn a_call_fails_if_another_process_took_the_lock_after_a_background_release() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    request(&manager).run(done()).await.unwrap();
    let _held = connect(&server.url())
        .await
        .lock("k")
        .wait(FOREVER)
        .acquire()
        .await
        .unwrap();
    assert!(
        soon("the refusal", request(&manager).run(done()))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn the_listener_is_notified_if_a_background_release_finds_that_the_lock_was_lost() {
    let server = Server::start().await;
    let lost = Arc::new(Mutex::new(Vec::new()));
    let heard = lost.clone();
    let builder = builder(server.url()).listener(move |event| {
        if let LockEventKind::Lost { reason, .. } = event.kind {
            heard.lock().unwrap().push(reason);
        }
    });
    let manager = builder.build().await.unwrap();
    let body = async {
        server.del(&redis_key("k")).await;
        done().await
    };
    request(&manager).run(body).await.unwrap();
    eventually("the report", async || {
        *lost.lock().unwrap() == [LostReason::Gone]
    })
    .await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_shutdown_waits_for_the_release() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = connect(&link.url()).await;
    warm_up(&manager).await;
    delay_release(&link);
    request(&manager).run(done()).await.unwrap();
    soon("the shutdown", manager.shutdown(FOREVER)).await;
    assert!(
        !server.exists(&redis_key("k")).await,
        "the lock was still held after the shutdown"
    );
}

#[tokio::test]
async fn the_lock_is_released_even_if_its_runtime_shuts_down() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    call_elsewhere(&manager).await.shutdown_background();
    manager
        .lock("k")
        .acquire()
        .await
        .expect("the lock was left behind")
        .release()
        .await
        .unwrap();
}

/// A synchronous program that uses `block_on` for each call leaves its runtime idle between calls.
#[tokio::test]
async fn the_lock_is_released_even_if_its_runtime_goes_idle() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let runtime = call_elsewhere(&manager).await;
    until_free(&server, "k").await;
    runtime.shutdown_background();
}

/// An idempotent call must not return before its result is saved. Otherwise, a crash could cause
/// the work to be repeated after the caller was told that it was done.
#[tokio::test]
#[ignore = "races a clock"]
async fn an_idempotent_call_does_not_return_until_its_result_is_saved() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = connect(&link.url()).await;
    warm_up(&manager).await;
    delay_release(&link);
    request(&manager)
        .idempotent(FOREVER)
        .name("work")
        .run(done())
        .await
        .unwrap();
    assert!(
        server.exists("lock:{k}:result").await,
        "the call returned before its result was saved"
    );
}
