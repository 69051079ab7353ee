//! Group commit. The calls are ready at once, because one task polls them all, and the answer to the first one is late.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use harness::proxy::Way;

use super::*;

async fn behind_a_slow_link() -> (ZooKeeper, Proxy, LockManager) {
    let server = Options::single("maxSessionTimeout=600000").start().await;
    let proxy = Proxy::start_before(server.addresses[0].clone(), free_port()).await;
    let locks = connect(format!("zookeeper://{}?session_timeout=600", proxy.address())).await;
    proxy.delay(Way::Replies, Duration::from_millis(50));
    (server, proxy, locks)
}

/// The zxids that have created the nodes of all locks.
async fn creations(server: &ZooKeeper) -> Vec<i64> {
    let nodes = server.list("/distlock").await.into_iter().filter(|(path, ..)| path.contains("-lock-"));
    nodes.map(|(.., stat)| stat.czxid).collect()
}

#[tokio::test]
async fn calls_share_transactions_and_keep_their_own_outcomes() {
    let (server, _proxy, locks) = behind_a_slow_link().await;
    let lock = |key: String| locks.lock(key).ttl(2 * LONG).acquire();
    let guards = try_join_all((0..200).map(|key| lock(key.to_string()))).await.unwrap();
    let created = creations(&server).await;
    let transactions = BTreeSet::from_iter(&created).len();
    assert!(created.len() == 200 && transactions < 100, "{} nodes in {transactions} transactions", created.len());
    try_join_all(guards.into_iter().map(distlock::LockGuard::release)).await.unwrap();
    assert!(creations(&server).await.is_empty());

    // One key is held, one is wanted by nine, and the folders of the results don't exist yet. Each fails a whole batch.
    let _held = lock("held".to_owned()).await.unwrap();
    let keys = ["a", "held", "b"].into_iter().chain(["wanted"; 9]);
    let outcomes = join_all(keys.map(|key| lock(key.to_owned()))).await;
    assert!(matches!(outcomes[..3], [Ok(_), Err(LockError::Busy { .. }), Ok(_)]), "{outcomes:?}");
    assert_eq!(outcomes[3..].iter().flatten().count(), 1, "{outcomes:?}");
    for receipt in ["first", "second"] {
        let pay_one = async |id: u32| pay(&locks, &format!("order:{id}"), format!("{receipt} {id}")).await;
        let receipts = try_join_all((0..100).map(pay_one)).await.unwrap();
        assert!(receipts.into_iter().eq((0..100).map(|id| format!("first {id}"))), "each has its own result");
    }
}

#[tokio::test]
async fn a_release_that_is_rolled_back_needs_no_poll_to_be_repeated() {
    let (server, _proxy, locks) = behind_a_slow_link().await;
    let lock = |key: &'static str| locks.lock(key).ttl(Duration::from_secs(590)).acquire();
    let (guards, _held) = (try_join_all(["a", "b"].map(lock)).await.unwrap(), lock("held").await.unwrap());
    let mut releases = try_join_all(guards.into_iter().map(distlock::LockGuard::release)).boxed_local();
    let mut first = lock("first").boxed_local();
    let mut refused = lock("held").boxed_local();
    assert!(async { tokio::join!(biased; &mut first, &mut refused, &mut releases) }.now_or_never().is_none());
    eventually("both releases", async || nodes(&server, "a").await + nodes(&server, "b").await == 0).await;
}

#[tokio::test]
async fn cancelled_members_leave_nothing_behind() {
    let (server, _proxy, locks) = behind_a_slow_link().await;
    let lock = |key: String| locks.lock(key).ttl(Duration::from_secs(590)).acquire();
    for round in 0..5 {
        let cancel = async {
            // The first batch is on its way by then, so the next one waits.
            tokio::time::sleep(Duration::from_millis(5)).await;
            drop(join_all((0..9).map(|key| lock(format!("{round}:{key}")))).now_or_never());
        };
        release(tokio::join!(biased; lock("first".to_owned()), cancel).0.unwrap()).await;
    }
    eventually("no lock to be held", async || creations(&server).await.is_empty()).await;
}
