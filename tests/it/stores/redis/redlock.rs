//! Tests Redlock with five independent servers, some of which fail.

mod fencing;
mod values;
mod votes;

use super::*;

/// Five servers, each behind a proxy.
struct Five {
    servers: Vec<Server>,
    links: Vec<Proxy>,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Dead,
    Frozen,
    LostAnswers,
}

impl Five {
    async fn start() -> Five {
        let servers = join_all((0..5).map(|_| Server::start())).await;
        Five {
            links: join_all(servers.iter().map(Proxy::start)).await,
            servers,
        }
    }

    fn fail(&self, fault: Fault, count: usize) {
        for (server, link) in self.servers.iter().zip(&self.links).take(count) {
            match fault {
                Fault::Dead => server.kill(),
                Fault::Frozen => server.freeze(),
                Fault::LostAnswers => link.hold(Way::Replies),
            }
        }
    }

    async fn recover(&self, fault: Fault, count: usize) {
        for (server, link) in self.servers.iter().zip(&self.links).take(count) {
            match fault {
                Fault::Dead => server.restart().await,
                Fault::Frozen => server.thaw(),
                Fault::LostAnswers => link.pass(),
            }
        }
    }
}

async fn over(links: &[Proxy]) -> LockManager {
    base_builder()
        .redlock(links.iter().map(Proxy::url))
        .build()
        .await
        .unwrap()
}

/// Returns, for each server, whether it has the lock.
async fn places(servers: &[Server], key: &str) -> Vec<bool> {
    join_all(
        servers
            .iter()
            .map(async |server| server.exists(&redis_key(key)).await),
    )
    .await
}

async fn until_on_all(servers: &[Server], key: &str) {
    eventually("all to have it", || async {
        places(servers, key).await.iter().all(|stands| *stands)
    })
    .await;
}

async fn is_free(servers: &[Server], key: &str) {
    eventually("nothing to be left", || async {
        !places(servers, key).await.contains(&true)
    })
    .await;
}

/// The timeouts are longer than the test, so the test would hang if any call waited for the failed
/// servers.
#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn locks_keep_working_while_a_minority_of_servers_are_down(
    #[values(Fault::Dead, Fault::Frozen, Fault::LostAnswers)] fault: Fault,
) {
    let five = Five::start().await;
    let builder = || {
        base_builder()
            .redlock(five.links.iter().map(Proxy::url))
            .connect_timeout(FOREVER)
            .command_timeout(FOREVER)
    };
    let manager = builder().ttl(10 * FOREVER).build().await.unwrap();
    let guard = hold(manager.lock("held").ttl(SHORT_TTL)).await;
    until_on_all(&five.servers, "held").await;
    five.fail(fault, 2);
    soon("a call", lock_and_release(&manager, "k")).await;
    soon("a new lock manager", builder().build()).await.unwrap();
    // Wait for a whole ttl, so that the lock would expire if the remaining majority didn't renew
    // it.
    sleep(SHORT_TTL).await;
    five.recover(fault, 2).await;
    until_on_all(&five.servers, "held").await;
    release(guard).await;
    join_all(five.servers.iter().map(until_empty)).await;
}

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn locks_cannot_be_acquired_or_renewed_while_a_majority_of_servers_are_down(
    #[values(Fault::Dead, Fault::Frozen, Fault::LostAnswers)] fault: Fault,
) {
    let five = Five::start().await;
    let hosts = five
        .links
        .iter()
        .map(Proxy::address)
        .collect::<Vec<_>>()
        .join(",");
    let manager = connect_fail_fast(&format!("redlock://{hosts}/0")).await;
    let (held, ending) = (
        Call::holding(&manager, "held", SHORT_TTL).await,
        hold(manager.lock("ending")).await,
    );
    five.fail(fault, 3);
    let error = manager.lock("k").retry(1).acquire().await.unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("5 servers, 3 required"),
        "{error}"
    );
    assert!(ending.release().await.unwrap_err().is_transient());
    assert_eq!(held.ended().await.unwrap_err().lost(), LostReason::Expired);
    five.recover(fault, 3).await;
    lock_and_release(&manager, "k").await;
    join_all(five.servers.iter().map(until_empty)).await;
}

#[tokio::test]
async fn a_retry_acquires_the_lock_after_a_reply_from_one_server_is_lost() {
    let five = Five::start().await;
    let manager = over(&five.links).await;
    five.fail(Fault::Dead, 2);
    five.links[2].arm("{k}", 0, Trip::LoseReply(Duration::ZERO));
    let guard = manager.lock("k").retry(1).acquire().await.unwrap();
    five.links[2].tripped(1).await;
    assert_eq!(places(&five.servers[2..], "k").await, [true; 3]);
    drop(guard);
    is_free(&five.servers[2..], "k").await;
}

#[tokio::test]
async fn using_four_servers_logs_a_warning_and_requires_a_quorum_of_three() {
    events::capture_logs();
    let five = Five::start().await;
    let manager = over(&five.links[..4]).await;
    assert!(
        events::logs_containing(Level::WARN, "4")
            .concat()
            .contains(r#""servers": "4""#)
    );
    five.fail(Fault::Dead, 1);
    lock_and_release(&manager, "k").await;
    five.fail(Fault::Dead, 2);
    let error = manager.lock("k").acquire().await.unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("4 servers, 3 required"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_lost_lock_is_released_on_the_servers_that_still_have_it() {
    let five = Five::start().await;
    let guard = hold(over(&five.links).await.lock("k").ttl(SHORT_TTL)).await;
    until_on_all(&five.servers, "k").await;
    for server in &five.servers[..3] {
        server.set_for(&redis_key("k"), ANOTHER, FOREVER).await;
    }
    assert_eq!(
        soon("the loss", guard.lease().lost()).await,
        LostReason::Gone
    );
    drop(guard);
    eventually("the release", async || {
        five.servers[4].calls().await.contains_key("del")
    })
    .await;
}

#[tokio::test]
async fn too_few_or_duplicate_servers_are_rejected() {
    let refused = async |urls: &[&str]| {
        let error = base_builder()
            .redlock(urls.iter().copied())
            .build()
            .await
            .unwrap_err();
        assert!(
            matches!(error, LockError::InvalidOption { .. }),
            "{error:?}"
        );
        error.to_string()
    };
    assert!(refused(&[]).await.contains("at least three"));
    assert!(
        refused(&["redis://a", "redis://b"])
            .await
            .contains("at least three")
    );
    assert!(
        refused(&["redis://a", "redis://b", "redis://a"])
            .await
            .contains("is a duplicate")
    );
    assert!(
        refused(&["redis://a", "redis://b", "redis://A"])
            .await
            .contains("is a duplicate")
    );
    let error = builder("redlock://a,b")
        .build()
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("at least three"), "{error}");
}
