//! Requests whose answers never come.

use std::time::Duration;

use futures_util::FutureExt;
use harness::eventually::eventually;
use harness::proxy::{Proxy, Trip, Way};
use harness::server::Server;

use super::*;

const SHORT: Duration = Duration::from_millis(200);

#[tokio::test]
async fn the_answer_to_an_acquire_may_be_lost() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let (store, ours) = (store(&link.url()).await, token());
    // The connection ends with the answer. So the store asks again by itself.
    link.arm("PX", 0, Trip::LoseReply(Duration::ZERO));
    granted(&*store, &[lock("k", &ours)]).await;
    // Nothing can prove what became of the first request, so distlock asks again for some seconds.
    for held in [true, false] {
        let released = released_one(&*store, lock("k", &ours)).await.unwrap();
        assert_eq!(released, Released { held, settled: false });
    }
}

/// No connection can be made for the second request. But the first one has set the lock.
#[tokio::test]
async fn a_lost_answer_is_not_forgotten_over_another_failure() {
    let (server, gone) = (Server::start().await, Server::start().await);
    let link = Proxy::start(&server).await;
    let (store, ours) = (store(&link.url()).await, token());
    gone.kill();
    link.lead_to(&gone);
    link.arm("PX", 0, Trip::LoseReply(Duration::ZERO));
    let error = store.acquire(&[lock("k", &ours)]).await.unwrap_err();
    assert!(server.exists("lock:{k}").await);
    assert!(error.is_unanswered(), "{error}");
}

#[tokio::test]
async fn a_lock_is_recognised_after_an_answer_that_came_too_late() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let (store, ours) = (store(&link.url()).await, token());
    let quick = Lock { timeout: SHORT, ..lock("k", &ours) };
    link.hold(Way::Replies);
    assert!(store.acquire(&[quick]).await.unwrap_err().is_unanswered());
    eventually("the lock", || server.exists("lock:{k}")).await;
    link.pass();
    granted(&*store, &[lock("k", &ours)]).await;
    assert!(released_one(&*store, lock("k", &ours)).await.unwrap().held);
    settled(&*store, lock("k", &ours)).await;
    assert_eq!(server.dbsize().await, 0);
}

#[tokio::test]
async fn a_release_goes_behind_a_request_that_was_dropped() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let (store, ours) = (store(&link.url()).await, token());
    link.hold(Way::Requests);
    for keys in [vec!["a"], vec!["b", "c"]] {
        let locks: Vec<_> = keys.into_iter().map(|key| lock(key, &ours)).collect();
        let dropped = tokio::time::timeout(SHORT, store.acquire(&locks)).await;
        assert!(dropped.is_err());
        let release = released(&*store, &locks);
        let (answers, ()) = tokio::join!(release, async { link.pass() });
        assert!(answers.into_iter().all(|released| released.unwrap().settled));
        assert_eq!(server.dbsize().await, 0);
        link.hold(Way::Requests);
    }
}

/// The runtime of the dropped request is blocked, so its connection delivers nothing.
#[test]
fn a_release_doesnt_depend_on_the_runtime_of_the_request() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (ours, other, idle) =
        (token(), runtime(), tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap());
    let server = other.block_on(Server::start());
    let store = other.block_on(store(&server.url()));
    idle.block_on(async {
        store.connect().await.unwrap();
        let locks = [lock("k", &ours)];
        let mut request = store.acquire(&locks);
        assert!((&mut request).now_or_never().is_none());
        eventually("the lock to be set", || server.exists("lock:{k}")).await;
        // Nobody has polled the request since, so it hasn't heard the answer.
        drop(request);
    });
    other.block_on(async {
        eventually("the lock to be gone", || async {
            let _ = released_one(&*store, Lock { timeout: SHORT, ..lock("k", &ours) }).await;
            !server.exists("lock:{k}").await
        })
        .await;
    });
}

#[tokio::test]
async fn a_holder_is_not_kept_waiting_by_an_old_connection() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let (store, ours) = (store(&link.url()).await, token());
    link.arm("PX", 0, Trip::Silence);
    let quick = Lock { timeout: SHORT, ..lock("k", &ours) };
    assert!(store.acquire(&[quick]).await.unwrap_err().is_unanswered());
    granted(&*store, &[lock("k", &ours)]).await;
    let released = tokio::time::timeout(Duration::from_secs(4), released_one(&*store, lock("k", &ours))).await;
    assert_eq!(released.expect("a command may take five seconds").unwrap(), Released { held: true, settled: false });
}
