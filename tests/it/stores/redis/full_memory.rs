//! Tests that a server at `maxmemory` rejects new locks, but still renews, releases and hands over
//! existing ones.

use harness::dns::MovingName;

use super::*;

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn locks_are_renewed_and_handed_over_while_the_server_is_out_of_memory(
    #[values(Plain, Read, Permits(1))] mode: Mode,
    #[values(0, 1)] acks: u32,
) {
    let servers = followed(acks as usize, Server::options()).await;
    let server = &servers[0];
    let holder = builder(server.url())
        .replica_acks(acks)
        .build()
        .await
        .unwrap();
    let guard = hold(mode.of(holder.lock_all(["k", "l"])).ttl(SHORT_TTL)).await;
    let next = if mode == Plain { Read } else { Plain };
    let waiter = tokio::spawn(
        next.lock(&connect(&server.url()).await, "k")
            .wait(LONG)
            .acquire(),
    );
    until_waiters(server, "k", 1).await;
    server.config("maxmemory", "1").await;
    until_renewed(server, "k").await;
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
    until_empty(server).await;
}

/// Runs each script that acts on a lock that is already held.
#[rstest]
#[tokio::test]
async fn a_full_server_serves_every_request_for_a_held_lock(#[values(0, 1)] acks: u32) {
    let servers = followed(acks as usize, Server::options()).await;
    let connecting = builder(servers[0].url()).ttl(FOREVER).replica_acks(acks);
    let locks = connecting.build().await.unwrap();
    let lock = |key| locks.lock(key);
    let nothing = || Box::pin(async { Ok::<_, LockError>(7) });

    let suspended = hold(lock("ticket")).await;
    let limit = hold(lock("limit").min_hold(FOREVER / 2)).await;
    let mut revoked = Vec::new();
    for (mode, key) in [(Plain, "plain"), (Read, "read"), (Permits(2), "permit")] {
        revoked.push(hold(mode.lock(&locks, key)).await);
    }

    let work = Box::pin(async {
        servers[0].config("maxmemory", "1").await;
        let error = lock("new").acquire().await.unwrap_err();
        assert!(error.to_string().contains("OOM"), "{error}");

        lock("outer").fencing_token(true).run(nothing()).await?;
        lock("outer")
            .idempotent(FOREVER)
            .name("work")
            .run(nothing())
            .await
    });
    let paying = Box::pin(
        lock("paid")
            .idempotent(FOREVER)
            .name("work")
            .at_most_once()
            .run(work),
    );
    assert_eq!(Box::pin(lock("outer").run(paying)).await.unwrap(), 7);
    for key in ["outer", "paid"] {
        assert!(locks.status(key).await.unwrap().result.is_some(), "{key}");
        assert!(Box::pin(locks.forget(key)).await.unwrap(), "{key}");
    }

    let ticket = Box::pin(suspended.suspend(FOREVER / 2)).await.unwrap();
    locks.extend("ticket", &ticket, FOREVER).await.unwrap();
    let resumed = hold(lock("ticket").fencing_token(true).resume(ticket)).await;
    release(resumed).await;

    release(limit).await;
    for guard in revoked {
        let holders = Box::pin(locks.revoke(guard.lease().key())).await.unwrap();
        assert_eq!(holders.len(), 1);
    }
}

#[tokio::test]
async fn full_redlock_servers_issue_a_fencing_token_for_a_held_lock() {
    let servers = join_all((0..3).map(|_| Server::start())).await;
    let hosts: Vec<_> = servers.iter().map(Server::address).collect();
    let locks = connect(&format!("redlock://{}", hosts.join(","))).await;

    let nested = Box::pin(async {
        join_all(servers.iter().map(|it| it.config("maxmemory", "1"))).await;
        let token =
            async { Ok::<_, LockError>(distlock::Lease::current().unwrap().fencing_token()) };
        locks.lock("k").fencing_token(true).run(token).await
    });
    let token = locks.lock("k").ttl(FOREVER).run(nested).await.unwrap();
    assert!(token.is_some());
}

/// When the server is out of memory, a shared lock is granted either completely or not at all.
/// Existing holders can still release theirs.
#[tokio::test]
async fn running_out_of_memory_does_not_leave_a_shared_lock_partially_written() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    for mode in [Read, Permits(4)] {
        let kept = mode.lock(&manager, "k").acquire().await.unwrap();
        let other = mode.lock(&manager, "k").acquire().await.unwrap();
        server.config("maxmemory", "1").await;
        for (key, before) in [("k", 2), ("free", 0)] {
            for waits in [false, true] {
                let request = mode.lock(&manager, key);
                let request = if waits {
                    request.wait(2 * TIMEOUT)
                } else {
                    request
                };
                match request.acquire().await {
                    Ok(guard) => {
                        assert_eq!(shares(&server, key).await.len(), before + 1);
                        assert!(server.pttl(&redis_key(key)).await > 0, "it never expires");
                        guard.release().await.unwrap();
                    }
                    Err(error) => assert!(
                        error.to_string().contains("OOM"),
                        "{mode:?}, waits: {waits}: {error}"
                    ),
                }
                assert_eq!(shares(&server, key).await.len(), before);
            }
        }
        other.release().await.unwrap();
        assert_eq!(shares(&server, "k").await.len(), 1);
        kept.release().await.unwrap();
        assert_eq!(server.keys().await, [""; 0]);
        server.config("maxmemory", "0").await;
    }
}

/// Runs as a child process: holds a lock until its stdin is closed.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn hold_until_input(arguments: &[&str]) {
    let manager = connect(arguments[0]).await;
    let guard = hold(manager.lock("k").ttl(5 * SHORT_TTL)).await;
    emit("holds", "");

    std::io::stdin().lines().next();
    guard.release().await.unwrap();
    emit("done", "");
}

#[tokio::test]
async fn a_lock_is_renewed_after_a_dns_failover_to_an_out_of_memory_server() {
    let (old, new) = (Server::start().await, Server::start().await);
    let name = MovingName::new(old.address(), new.address()).await;
    let environment = name.environment();
    let environment = environment.each_ref().map(|(name, it)| (*name, &**it));
    let url = old.url_at(&name.address());
    let child = Child::spawn_with("redis: hold until input", &[&url], &environment).await;
    child.event("holds").await;

    // Copy the lock to the new primary without an expiry, so that we can see when it is renewed.
    let lock = redis_key("k");
    new.set(&lock, &old.get(&lock).await.unwrap()).await;
    new.config("maxmemory", "1").await;
    name.move_to_second();

    eventually("a renewal on the new server", async || {
        new.pttl(&lock).await > 0
    })
    .await;
    child.end_input();
    child.event("done").await;
}
