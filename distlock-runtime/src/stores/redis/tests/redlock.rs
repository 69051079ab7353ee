//! Three independent servers.

use std::time::Duration;

use harness::eventually::eventually;
use harness::proxy::{Proxy, Way};
use harness::server::Server;

use super::*;
use crate::store::LockMode;

struct Three {
    servers: Vec<Server>,
    links: Vec<Proxy>,
}

impl Three {
    async fn start() -> Three {
        let (mut servers, mut links) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let server = Server::start().await;
            links.push(Proxy::start(&server).await);
            servers.push(server);
        }
        Three { servers, links }
    }

    async fn store(&self) -> Arc<dyn Store> {
        let urls: Vec<_> = self.links.iter().map(Proxy::url).collect();
        let store = open_redlock(&urls, &config()).unwrap();
        store.connect().await.unwrap();
        store
    }

    async fn values(&self, key: &str) -> Vec<Option<String>> {
        let mut values = Vec::new();
        for server in &self.servers {
            values.push(server.get(&format!("lock:{{{key}}}")).await);
        }
        values
    }

    async fn are_empty(&self) {
        eventually("nothing to be left", || async {
            let mut size = 0;
            for server in &self.servers {
                size += server.dbsize().await;
            }
            size == 0
        })
        .await;
    }
}

#[tokio::test]
async fn a_lock_is_on_all_servers_and_is_settled_soon() {
    let three = Three::start().await;
    let (store, ours, theirs) = (three.store().await, token(), token());
    granted(&*store, &[lock("k", &ours)]).await;
    let is_ours = |found: &Option<String>| {
        found.as_ref().is_some_and(|value| value.starts_with(&format!("{ours}--")) && value.ends_with("/test/"))
    };
    eventually("all to have it", || async { three.values("k").await.iter().all(is_ours) }).await;
    assert_eq!(refused(&*store, &[lock("k", &theirs)]).await, (0, "test".to_owned()));
    settled(&*store, lock("k", &theirs)).await;
    assert_eq!(renewed(&*store, &[lock("k", &ours), lock("other", &ours)]).await.remove(0).unwrap(), Renewed::Extended);
    assert!(released_one(&*store, lock("k", &ours)).await.unwrap().held);
    settled(&*store, lock("k", &ours)).await;
    three.are_empty().await;
}

#[tokio::test]
async fn an_attempt_that_fails_leaves_nothing() {
    let three = Three::start().await;
    let (store, ours, theirs) = (three.store().await, token(), token());
    for server in &three.servers[..2] {
        server.set_for("lock:{k}", &format!("{theirs}/other/"), TTL).await;
    }
    for _ in 0..3 {
        assert_eq!(refused(&*store, &[lock("k", &ours)]).await.1, "other");
    }
    settled(&*store, lock("k", &ours)).await;
    assert_eq!(three.values("k").await[2], None);
}

#[tokio::test]
async fn what_a_lost_answer_has_left_is_not_in_the_way_of_the_next_attempt() {
    let three = Three::start().await;
    let (store, ours) = (three.store().await, token());
    granted(&*store, &[lock("warm", &ours)]).await;
    settled(&*store, lock("warm", &ours)).await;
    three.links[0].refuse().await;
    // The server sets the value. Its answer and its connection are lost, and so is the repeated request.
    three.links[1].hold(Way::Replies);
    let quick = Lock { timeout: Duration::from_millis(200), ..lock("k", &ours) };
    assert!(store.acquire(&[quick]).await.unwrap_err().is_unanswered());
    assert!(three.servers[1].exists("lock:{k}").await);
    three.links[1].reset();
    three.links[1].pass();
    eventually("a grant", || async { matches!(store.acquire(&[lock("k", &ours)]).await, Ok(Acquired::Granted(_))) })
        .await;
    assert_eq!(renewed(&*store, &[lock("k", &ours)]).await.remove(0).unwrap(), Renewed::Extended);
    three.links[0].accept().await;
    assert!(released_one(&*store, lock("k", &ours)).await.unwrap().held);
    three.are_empty().await;
}

#[tokio::test]
async fn a_lock_that_is_held_can_be_acquired_again() {
    let three = Three::start().await;
    let (store, ours) = (three.store().await, token());
    let locks = ["a", "b"].map(|key| Lock { fenced: true, ..lock(key, &ours) });
    let first = granted(&*store, &locks).await.fencing_token.unwrap();
    let second = granted(&*store, &locks).await.fencing_token.unwrap();
    assert!(second.get() >= first.get() + crate::FencingToken::STEP);
    for renewed in renewed(&*store, &locks).await {
        assert_eq!(renewed.unwrap(), Renewed::Extended);
    }
    assert!(released(&*store, &locks).await.into_iter().all(|released| released.unwrap().held));
    for lock in locks {
        settled(&*store, lock).await;
    }
    eventually("only tokens to be left", || async { three.values("a").await == [None, None, None] }).await;
}

#[tokio::test]
async fn a_call_that_is_dropped_leaves_nothing() {
    let three = Three::start().await;
    let (store, ours) = (three.store().await, token());
    three.links.iter().for_each(|link| link.hold(Way::Replies));
    let dropped = tokio::time::timeout(Duration::from_millis(200), store.acquire(&[lock("k", &ours)])).await;
    assert!(dropped.is_err());
    eventually("all to have it", || async { !three.values("k").await.contains(&None) }).await;
    three.links.iter().for_each(Proxy::pass);
    settled(&*store, lock("k", &ours)).await;
    three.are_empty().await;
}

#[tokio::test]
async fn only_exclusive_locks_are_possible_and_there_is_no_queue() {
    let three = Three::start().await;
    let (store, ours) = (three.store().await, token());
    assert!(store.check(&lock("k", &ours)).is_ok());
    let shared = Lock { mode: LockMode::Permits(3), ..lock("k", &ours) };
    let refused = store.check(&shared).unwrap_err();
    assert!(refused.option == "permits" && refused.reason.contains("none but exclusive locks"), "{refused:?}");
    assert!(store.wait(lock("k", &ours), &|_| {}).is_none());
}
