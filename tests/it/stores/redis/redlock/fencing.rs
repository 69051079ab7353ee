//! Tests that Redlock's fencing tokens keep increasing when different majorities grant the lock.

use harness::faketime::FakeClock;

use super::*;

/// Each acquisition uses a new lock manager, which hasn't seen any token yet.
#[tokio::test]
async fn tokens_increase_even_if_each_acquisition_reaches_a_different_majority_of_servers() {
    let (five, mut last) = (Five::start().await, future_token());
    five.servers[2]
        .set("lock:{k}:fence", &last.to_string())
        .await;
    for away in [[0, 1], [2, 3], [4, 0], [1, 2], [3, 4], [0, 2]] {
        join_all(away.map(|index| five.links[index].refuse())).await;
        let token = token_of(over(&five.links).await.lock("k")).await;
        assert!(token > last, "{token} after {last}, without {away:?}");
        last = token;
        join_all(away.map(|index| five.links[index].accept())).await;
    }
}

/// A token can be far ahead because somebody has written a huge number to the counter, or because a
/// server's clock is wrong by more than a day. The test covers both causes.
#[tokio::test]
async fn a_server_whose_token_is_far_ahead_is_ignored() {
    let clock = FakeClock::new();
    for days in [0, 400] {
        clock.jump_to(days * 24 * 60 * 60);
        let servers = [
            Server::options().clock(&clock).start().await,
            Server::start().await,
            Server::start().await,
        ];
        if days == 0 {
            servers[0]
                .set(&format!("{}:fence", redis_key("k")), "9007199253999990")
                .await;
        }
        let connect = || {
            base_builder()
                .redlock(servers.iter().map(Server::url))
                .build()
        };
        let (manager, another) = (connect().await.unwrap(), connect().await.unwrap());
        let mut last = 0;
        for manager in [&manager, &another, &manager] {
            let token = token_of(manager.lock("k")).await;
            assert!(
                token > last && token < future_token(),
                "{days} days ahead: {token} after {last}"
            );
            last = token;
        }
    }
}

#[tokio::test]
async fn the_keys_of_a_multi_key_lock_can_be_held_on_different_majorities() {
    let five = Five::start().await;
    let (servers, links) = (&five.servers[..3], &five.links[..3]);
    let urls = servers.iter().map(Server::url);
    let (manager, other) = (
        over(links).await,
        base_builder().redlock(urls).build().await.unwrap(),
    );
    warm_up(&manager).await;
    let held = other.lock("b").acquire().await.unwrap();
    links[0].refuse().await;
    let both = tokio::spawn(
        manager
            .lock_all(["a", "b"])
            .fencing_token(true)
            .wait(LONG)
            .acquire(),
    );
    eventually("the first", || async {
        places(servers, "a").await == [false, true, true]
    })
    .await;
    links[0].accept().await;
    eventually("all to take part again", || async {
        let guard = manager.lock("c").acquire().await.unwrap();
        let places = places(servers, "c").await;
        guard.release().await.unwrap();
        places == [true; 3]
    })
    .await;
    links[1].refuse().await;
    held.release().await.unwrap();
    eventually("the second", async || {
        places(servers, "b").await == [true, false, true]
    })
    .await;
    links[1].accept().await;
    let guard = soon("both", both).await.unwrap().unwrap();
    assert!(guard.lease().fencing_token().is_some());
    guard.release().await.unwrap();
}
