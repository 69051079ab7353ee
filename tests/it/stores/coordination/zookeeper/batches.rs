//! Tests that concurrent calls are batched into one ZooKeeper transaction. To make the calls land
//! in the same batch, each test polls them all from one task, and delays the reply to the first
//! call.

use std::collections::BTreeSet;

use distlock::LockGuard;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all, try_join_all};
use harness::proxy::Way;

use super::*;

/// How many times a test may start over with new keys. A batch only collects requests for a few
/// milliseconds, so a slow machine may split the requests into several batches.
const MAX_ROUNDS: usize = 100;

async fn proxied() -> (ZooKeeper, Proxy, LockManager) {
    let server = Options::single("maxSessionTimeout=600000").start().await;
    let proxy = Proxy::start_before(server.addresses[0].clone(), free_port()).await;
    let locks = connect(format!(
        "zookeeper://{}?session_timeout=600",
        proxy.address()
    ))
    .await;
    (server, proxy, locks)
}

/// Returns the creation zxids of the lock nodes whose keys start with `prefix`.
async fn creations(server: &ZooKeeper, prefix: &str) -> Vec<i64> {
    let is_wanted =
        |path: &str| path.contains("-lock-") && path.starts_with(&format!("/distlock/{prefix}"));
    let nodes = server
        .list("/distlock")
        .await
        .into_iter()
        .filter(|(path, ..)| is_wanted(path));
    nodes.map(|(.., stat)| stat.czxid).collect()
}

#[tokio::test]
#[ignore = "races a clock"]
async fn calls_batched_into_one_transaction_succeed_or_fail_independently() {
    let (server, proxy, locks) = proxied().await;
    proxy.delay(Way::Replies, Duration::from_millis(50));
    let lock = |key: String| locks.lock(key).ttl(2 * LONG).acquire();
    let guards = try_join_all((0..200).map(|key| lock(key.to_string())))
        .await
        .unwrap();
    let created = creations(&server, "").await;
    let transactions = BTreeSet::from_iter(&created).len();
    assert!(
        created.len() == 200 && transactions < 100,
        "{} nodes in {transactions} transactions",
        created.len()
    );
    try_join_all(guards.into_iter().map(LockGuard::release))
        .await
        .unwrap();
    assert_eq!(creations(&server, "").await, [] as [i64; 0]);

    // Set up three conditions that each make a whole batch fail: one key is already held, nine
    // calls compete for another key, and the result folders don't exist yet.
    let _held = lock("held".to_owned()).await.unwrap();
    let keys = ["a", "held", "b"].into_iter().chain(["wanted"; 9]);
    let outcomes = join_all(keys.map(|key| lock(key.to_owned()))).await;
    assert!(
        matches!(outcomes[..3], [Ok(_), Err(LockError::Busy { .. }), Ok(_)]),
        "{outcomes:?}"
    );
    assert_eq!(outcomes[3..].iter().flatten().count(), 1, "{outcomes:?}");
    for receipt in ["first", "second"] {
        let pay_one =
            async |id: u32| pay(&locks, &format!("order:{id}"), format!("{receipt} {id}")).await;
        let receipts = try_join_all((0..100).map(pay_one)).await.unwrap();
        assert!(
            receipts
                .into_iter()
                .eq((0..100).map(|id| format!("first {id}"))),
            "each has its own result"
        );
    }
}

type Acquiring = BoxFuture<'static, Result<LockGuard, LockError>>;

/// Starts a call and polls it once, which adds its write to the next batch. The ttl is long enough
/// that the lock doesn't expire during the test.
fn enqueue(locks: &LockManager, key: &str) -> Acquiring {
    let mut call = locks
        .lock(key)
        .ttl(Duration::from_secs(590))
        .acquire()
        .boxed();
    assert!((&mut call).now_or_never().is_none());
    call
}

/// Starts a call, and returns once the server has applied its write. By then, the server has also
/// applied all earlier requests of the session.
async fn written(server: &ZooKeeper, locks: &LockManager, key: &str) -> Acquiring {
    let call = enqueue(locks, key);
    eventually("the write", async || nodes(server, key).await == 1).await;
    call
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_rolled_back_release_is_retried_even_if_its_future_is_not_polled() {
    let (server, proxy, locks) = proxied().await;
    let _held = enqueue(&locks, "held").await.unwrap();
    for round in 0..MAX_ROUNDS {
        let prefix = format!("released-{round}-");
        let guards = try_join_all(["a", "b"].map(|key| enqueue(&locks, &format!("{prefix}{key}"))))
            .await
            .unwrap();
        proxy.hold(Way::Replies);
        let _first = written(&server, &locks, &format!("first-{round}")).await;
        proxy.arm("/held", 0, Trip::Late(Duration::ZERO));
        let mut releases = try_join_all(guards.into_iter().map(LockGuard::release)).boxed_local();
        assert!((&mut releases).now_or_never().is_none());
        let _refused = enqueue(&locks, "held");
        // The proxy trips when it sees the batch. After that, the next write can no longer join
        // that batch.
        proxy.tripped(u32::try_from(round).unwrap() + 1).await;
        let _last = written(&server, &locks, &format!("last-{round}")).await;
        let is_rolled_back = creations(&server, &prefix).await.len() == 2;
        proxy.pass();
        eventually("both releases", async || {
            creations(&server, &prefix).await.is_empty()
        })
        .await;
        if is_rolled_back {
            return;
        }
    }
    panic!("the refusal never rolled the releases back");
}

#[tokio::test]
async fn cancelled_calls_in_a_batch_leave_nothing_behind() {
    let (server, proxy, locks) = proxied().await;
    for round in 0..MAX_ROUNDS {
        proxy.hold(Way::Replies);
        let first = written(&server, &locks, "first").await;
        let before = enqueue(&locks, "kept-before");
        for member in 0..9 {
            drop(enqueue(&locks, &format!("cancelled-{round}-{member}")));
        }
        let after = written(&server, &locks, "kept-after").await;
        // Check whether the two `kept-` calls share a transaction. If so, the cancelled calls
        // between them were in that batch too.
        let is_one_batch =
            matches!(creations(&server, "kept-").await[..], [one, other] if one == other);
        let cancelled = creations(&server, "cancelled-").await;
        proxy.pass();
        join_all(
            try_join_all([first, before, after])
                .await
                .unwrap()
                .into_iter()
                .map(release),
        )
        .await;
        eventually("no lock to be held", async || {
            creations(&server, "").await.is_empty()
        })
        .await;
        if is_one_batch {
            return assert!(
                cancelled.is_empty(),
                "{} cancelled members were sent",
                cancelled.len()
            );
        }
    }
    panic!("the calls never formed one batch");
}

#[tokio::test]
#[ignore = "races a clock"]
async fn requests_stay_batched_even_if_one_of_their_keys_is_held() {
    let (server, proxy, locks) = proxied().await;
    let _held = enqueue(&locks, "held").await.unwrap();
    proxy.delay(Way::Replies, Duration::from_millis(50));
    // The client handles the held key differently in each round. In the first round, the batch
    // fails and is resent. In the second round, the client reads the keys before it writes.
    for prefix in ["first-", "second-"] {
        let key = |number| {
            if number % 20 == 0 {
                "held".to_owned()
            } else {
                format!("{prefix}{number}")
            }
        };
        let outcomes =
            join_all((0..200).map(|number| locks.lock(key(number)).ttl(2 * LONG).acquire())).await;
        let created = creations(&server, prefix).await;
        let transactions = BTreeSet::from_iter(&created).len();
        assert_eq!(
            (outcomes.iter().flatten().count(), created.len()),
            (190, 190)
        );
        assert!(transactions < 95, "{transactions} transactions");
    }
}
