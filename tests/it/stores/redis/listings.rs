//! Tests listing locks, jobs and results on Redis. Listings that start at the same time share one
//! `SCAN`.

use distlock::KeyLayout;
use futures_util::{FutureExt, TryStreamExt};

use super::*;

const MARK: &str = "%distlock.mark";
const JOB: &str = "%distlock.job";

/// Saves 20,000 results whose keys end with `suffix`, which must already be encoded.
async fn fill(server: &Server, suffix: &str) {
    let script = "for i = 1, 20000 do redis.call('SET', 'lock:{'..i..ARGV[1]..'}:result', 1) end";
    server
        .query::<()>(cmd("EVAL").arg(script).arg(0).arg(suffix))
        .await
        .unwrap();
}

async fn results(manager: &LockManager, suffix: &str) -> Vec<String> {
    let store = manager.store();
    store
        .list_results("", suffix, LONG)
        .try_concat()
        .await
        .unwrap()
}

async fn save(manager: &LockManager, key: &str) {
    let mut lock = distlock::store::Lock::new(key, "", FOREVER);
    lock.timeout = LONG;
    manager
        .store()
        .replace_result(lock, None, "1", FOREVER)
        .await
        .unwrap();
}

#[tokio::test]
async fn concurrent_listings_share_one_scan_and_do_not_download_saved_results() {
    let server = Server::start().await;
    fill(&server, "").await;
    let manager = connect(&server.url()).await;
    manager.jobs("").await.unwrap();
    let scans = async || server.calls().await["scan"];
    let bytes = || statistic(&server, "total_net_output_bytes");
    let one = scans().await;
    let bytes_before = bytes().await;

    // Pause the clock, because on a slow machine a listing could give up waiting for the shared
    // scan and start its own. The blocking task stops Tokio from advancing the paused clock.
    let (_keep_paused, dropped) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || dropped.recv_timeout(2 * LONG));
    tokio::time::pause();
    tokio::try_join!(
        manager.doubts(""),
        manager.jobs(""),
        manager.list("").into_vec()
    )
    .unwrap();
    tokio::time::resume();

    let three = scans().await - one;
    assert!(
        three <= one + 1,
        "{three} requests, but one listing sends {one}"
    );
    let downloaded = bytes().await - bytes_before;
    assert!(downloaded < 50_000, "{downloaded} bytes");
}

#[rstest]
#[tokio::test]
async fn listings_do_not_mix_up_locks_jobs_and_in_progress_markers(
    #[values(KeyLayout::Tagged, KeyLayout::Bare)] layout: KeyLayout,
) {
    let server = Server::start().await;
    let manager = builder(server.url())
        .prefix("app:")
        .keys(layout)
        .build()
        .await
        .unwrap();
    fill(&server, "").await;
    let _held = hold(manager.lock("{held}:result")).await;
    let (mark, job) = (format!("a}}{MARK}"), format!("b{JOB}"));
    for key in [&mark, &job, "distlock.mark"] {
        save(&manager, key).await;
    }

    let records = async || tokio::join!(results(&manager, MARK), results(&manager, JOB));
    let (beside_locks, locks) = tokio::join!(records(), manager.list("").into_vec());
    assert_eq!(beside_locks, (vec![mark], vec![job]));
    assert_eq!(records().await, beside_locks);
    let keys: Vec<_> = locks.unwrap().into_iter().map(|lock| lock.key).collect();
    assert_eq!(keys, ["{held}:result"]);
}

#[rstest]
#[tokio::test]
async fn a_stalled_or_dropped_listing_does_not_block_a_shared_scan(
    #[values(false, true)] is_dropped: bool,
) {
    let server = Server::start().await;
    fill(&server, "%25distlock.job").await;
    let manager = connect(&server.url()).await;

    // Polling a listing once makes it join the shared scan. Polling it again makes it send a
    // request.
    let [mut stalled, mut other] = [JOB; 2].map(|suffix| Box::pin(results(&manager, suffix)));
    assert!(stalled.as_mut().now_or_never().is_none());
    assert!(other.as_mut().now_or_never().is_none());
    assert!(stalled.as_mut().now_or_never().is_none());
    let stalled = (!is_dropped).then_some(stalled);

    assert_eq!(soon("the other listing", other).await.len(), 20_000);
    if let Some(stalled) = stalled {
        assert_eq!(stalled.await.len(), 20_000);
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn listing_jobs_respects_a_long_command_timeout() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    let manager = connect(&proxy.url()).await;

    // Delay the reply for longer than a listing's minimum timeout.
    proxy.arm("SCAN", 0, Trip::LateReply(Duration::from_secs(6)));

    assert_eq!(manager.jobs("").await.unwrap(), []);
    proxy.tripped(1).await;
}
