//! Tests that retry loops pause between requests, even if the store fails immediately.

use tokio::time::{sleep, timeout};

use super::polled_store::with_polled_store;
use super::*;
use crate::store::StoreError;

fn errors() -> [StoreError; 4] {
    [
        StoreError::interrupted("closed"),
        StoreError::unsettled("unconfirmed"),
        StoreError::transient("loading"),
        StoreError::permanent("forbidden"),
    ]
}

#[test]
fn lock_waiters_and_leader_candidates_back_off_after_any_store_error() {
    for error in errors() {
        for caller in ["one key", "two keys", "candidate"] {
            with_polled_store(async |locks, store| {
                store.error.set(error.clone()).unwrap();

                let time = ms(3_000);
                match caller {
                    "one key" => drop(locks.lock("k").wait(time).acquire().await),
                    "two keys" => drop(locks.lock_all(["k", "l"]).wait(time).acquire().await),
                    _ => drop(timeout(time, locks.lock("k").lead(|_| hang())).await),
                }

                let attempts = store.count("acquire");
                assert!(
                    (1..=25).contains(&attempts),
                    "{caller}, {error}: {attempts}"
                );
            });
        }
    }
}

/// Each failed release wakes the watchdog. Whenever the watchdog wakes, it also sends any renewals
/// that are almost due. It must not send a renewal early if that renewal is backing off.
#[test]
#[ignore = "needs much CPU time"]
fn a_failed_renewal_backs_off_even_if_the_watchdog_wakes_often() {
    with_polled_store(async |locks, store| {
        let mut guards = Vec::new();
        for key in 0..30 {
            guards.push(locks.lock(key.to_string()).acquire().await.unwrap());
        }
        let held = locks.lock("k").acquire().await.unwrap();

        store.error.set(StoreError::permanent("forbidden")).unwrap();
        for guard in guards {
            sleep(ms(16)).await;
            drop(guard);
        }
        held.lease().lost().await;

        // Renewals keep failing for 20 to 25 s before the lock is lost.
        let renewals = store.count("renew");
        assert!((40..=200).contains(&renewals), "{renewals} renewals");
    });
}
