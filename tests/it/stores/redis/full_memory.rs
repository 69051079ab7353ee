//! A server at `maxmemory` refuses new locks. It still renews, releases and hands over.

use super::*;

#[rstest]
#[tokio::test]
async fn locks_are_renewed_and_handed_over(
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
    let guard = hold(mode.of(holder.lock_all(["k", "l"])).ttl(SHORT)).await;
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
    nothing_is_left(server).await;
}

/// Out of memory, a share is granted as a whole or not at all, and those there are are freed.
#[tokio::test]
async fn a_shared_lock_is_granted_whole_or_not_at_all() {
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
