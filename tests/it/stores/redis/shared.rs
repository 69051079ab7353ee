//! Tests how shared locks are stored. A sorted set lists the lock's holders, and a writer that is
//! retrying sets a reservation key to keep new readers out.

use super::*;

#[tokio::test]
#[ignore = "races a clock"]
async fn the_key_of_a_shared_lock_expires_when_its_longest_lease_does() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let reader = |ttl| hold(Read.lock(&manager, "k").ttl(ttl));
    let (_before, longest, _after) = (
        reader(FOREVER).await,
        reader(2 * FOREVER).await,
        reader(FOREVER).await,
    );
    assert!((601_000..1_201_000).contains(&server.pttl(&redis_key("k")).await));
    longest.release().await.unwrap();
    assert!((1..601_000).contains(&server.pttl(&redis_key("k")).await));
}

/// The test expires one holder's entry by hand, as would happen if the holder's process were
/// paused.
#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn a_renewal_does_not_revive_an_expired_holder(#[values(Read, Permits(2))] mode: Mode) {
    let server = Server::start().await;
    let manager = owned(&server, "ours").await;
    let (kept, expired) = (
        hold(mode.lock(&manager, "k")).await,
        hold(mode.lock(&manager, "k").ttl(SHORT_TTL)).await,
    );
    let members = shares(&server, "k").await;
    server
        .query::<()>(
            cmd("ZADD")
                .arg(redis_key("k"))
                .arg(time(&server).await - 1)
                .arg(&members[0]),
        )
        .await
        .unwrap();
    assert_eq!(
        soon("the loss", expired.lease().lost()).await,
        LostReason::Gone
    );
    assert_eq!(shares(&server, "k").await, members[1..]);
    assert_eq!(expect_busy(manager.lock("k")).await, "ours");
    kept.release().await.unwrap();
    assert_eq!(server.dbsize().await, 0);
}

/// The next caller must remove all the entries of expired holders, even if there are thousands.
#[tokio::test]
async fn expired_permits_are_removed() {
    let server = Server::start().await;
    let manager = owned(&server, "one").await;
    let now = time(&server).await;
    // Add the permits that a killed process would leave, plus one live holder so that the set
    // doesn't expire.
    let (living, ghost) = (now + 600_000, now - 1);
    let script = "for n = 1, 9999 do redis.call('ZADD', KEYS[1], ARGV[1], 'p10000:00000000-0000-4000-8000-' .. \
                  string.format('%012d', n) .. '/ghost') end \
                  redis.call('ZADD', KEYS[1], ARGV[2], 'p10000:99999999-0000-4000-8000-000000000000/living') \
                  redis.call('ZADD', KEYS[1], 1e15 + 10000, '#10000') return redis.call('PEXPIRE', KEYS[1], 600000)";
    let mut make = cmd("EVAL");
    make.arg(script)
        .arg(1)
        .arg(redis_key("k"))
        .arg(ghost)
        .arg(living);
    server.query::<()>(&make).await.unwrap();

    assert_eq!(expect_busy(Plain.lock(&manager, "k")).await, "living");
    let guard = Permits(2).lock(&manager, "k").acquire().await.unwrap();
    expect_busy(Permits(2).lock(&manager, "k")).await;
    let left: u64 = server
        .query(cmd("ZCARD").arg(redis_key("k")))
        .await
        .unwrap();
    assert_eq!(left, 4, "two shares, and a counter for each number");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_busy_error_mentions_the_holders_lower_permit_limit() {
    let server = Server::start().await;
    let (one, other) = (owned(&server, "one").await, owned(&server, "other").await);
    let guard = Permits(1).lock(&one, "k").acquire().await.unwrap();
    for mode in [Permits(1), Permits(2), Read, Plain] {
        let expected = if mode == Permits(2) {
            "one, who asked for permits = 1"
        } else {
            "one"
        };
        assert_eq!(
            expect_busy(mode.lock(&other, "k")).await,
            expected,
            "{mode:?}"
        );
    }
    guard.release().await.unwrap();
    assert_eq!(server.keys().await, [""; 0]);
}

/// An owner's name may contain any of the characters that separate the fields of a holder's entry.
#[tokio::test]
async fn owner_names_may_contain_separator_characters() {
    let server = Server::start().await;
    for owner in [
        "r:a/b",
        "p3:x",
        "#7",
        "a:b:c",
        "100% {k} and 4 others",
        "[^:]*%d",
    ] {
        let (manager, other) = (owned(&server, owner).await, owned(&server, "other").await);
        for mode in [Read, Permits(2)] {
            let first = mode.lock(&manager, "k").acquire().await.unwrap();
            assert_eq!(expect_busy(Plain.lock(&other, "k")).await, owner);
            let second = mode.lock(&manager, "k").acquire().await.unwrap();
            assert_eq!(shares(&server, "k").await.len(), 2);
            assert_eq!(
                expect_busy(other.lock("k")).await,
                format!("{owner} and 1 other")
            );
            first.release().await.unwrap();
            second.release().await.unwrap();
            assert_eq!(server.keys().await, [""; 0]);
        }
    }
}

/// A retrying writer reserves its keys to keep new readers out. The reservation must expire
/// quickly, because nothing removes it if the call is dropped.
#[tokio::test]
async fn a_retrying_writer_reserves_all_of_its_keys_with_a_short_expiry() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let (_reader, monitor) = (hold(Read.lock(&manager, "b")).await, server.monitor().await);
    let request = manager
        .lock_all(["a", "b", "c"])
        .retry(1)
        .backoff(Backoff::new(FOREVER, FOREVER).unwrap());
    tokio::spawn(request.acquire());
    for name in ["a", "b", "c"].map(reservation_of) {
        eventually("the reservation", async || {
            monitor.count(&["\"set\"", &name]).await > 0
        })
        .await;
        let left = server.pttl(&name).await;
        assert!(left != -1 && left <= 2_250, "{left} ms");
    }
}
