//! Tests that neither readers nor writers starve on a store that has no queue.

use tokio::time::{sleep, timeout};

use super::polled_store::{PolledStore, with_polled_store};
use super::*;
use crate::Mode;
use crate::sim::here;

/// Starts three processes that hold the lock in shared mode, overlapping so that it is never free.
async fn keep_sharing(store: &PolledStore, share: fn(&LockManager) -> crate::LockRequest) {
    for _ in 0..3 {
        let locks = store.manager().await;
        here().spawn(async move {
            while share(&locks)
                .wait(ms(60_000))
                .run(work(ms(600)))
                .await
                .is_ok()
            {}
        });
        sleep(ms(200)).await;
    }
}

fn read(locks: &LockManager) -> crate::LockRequest {
    locks.lock("k").mode(Mode::Read)
}

#[test]
fn shared_locks_do_not_starve_a_waiting_writer() {
    for share in [read, |locks: &LockManager| locks.lock("k").permits(5)] {
        for keys in [&["k"][..], &["a", "k"]] {
            with_polled_store(async |locks, store| {
                keep_sharing(&store, share).await;

                let writer = locks.lock_all(keys.iter().copied()).wait(ms(2_000));
                writer.run(work(ms(0))).await.unwrap();
                share(&locks).run(work(ms(0))).await.unwrap();
            });
        }
    }
}

#[test]
fn a_writer_that_gives_up_waiting_soon_stops_blocking_new_readers() {
    with_polled_store(async |locks, store| {
        let other = store.manager().await;
        let _reader = read(&other).acquire().await.unwrap();

        let writer = locks.lock("k").wait(ms(100));
        assert!(writer.acquire().await.unwrap_err().is_busy());

        sleep(ms(300)).await;
        read(&other).run(work(ms(0))).await.unwrap();
    });
}

#[test]
fn a_waiting_leader_candidate_does_not_block_new_readers() {
    with_polled_store(async |locks, store| {
        let other = store.manager().await;
        let _reader = read(&other).acquire().await.unwrap();

        let readers = async {
            for _ in 0..50 {
                read(&other).run(work(ms(100))).await.unwrap();
            }
        };
        let standby = timeout(ms(5_000), locks.lock("k").lead(|_| hang()));
        tokio::join!(standby, readers).0.unwrap_err();
    });
}
