//! Tests the recipes for acquiring, holding and releasing a lock.

mod try_lock {
    use crate::fixture::*;

    sample!("try-a-lock-without-waiting-1");

    #[tokio::test(start_paused = true)]
    async fn the_call_is_skipped_if_the_lock_is_busy() {
        let (_, locks) = start().await;
        let other = locks.lock("refresh:7").acquire().await.unwrap();
        assert_eq!(locks.scope(refresh(7)).await.unwrap(), "skipped");

        other.release().await.unwrap();
        assert_eq!(locks.scope(refresh(7)).await.unwrap(), "refreshed");
    }

    #[tokio::test(start_paused = true)]
    async fn calls_are_skipped_until_a_crashed_holders_lock_expires() {
        let (_, locks) = start().await;
        let lock = locks.lock("refresh:7").watchdog(false);
        std::mem::forget(lock.acquire().await.unwrap());

        seconds(9).await;
        assert_eq!(locks.scope(refresh(7)).await.unwrap(), "skipped");
        seconds(2).await;
        assert_eq!(locks.scope(refresh(7)).await.unwrap(), "refreshed");
    }
}

mod try_guard {
    use crate::fixture::*;

    sample!("try-a-lock-without-waiting-2");

    #[tokio::test(start_paused = true)]
    async fn the_guard_excludes_a_second_call_until_the_work_is_done() {
        let (_, locks) = start().await;
        let work = || async {
            record("refresh");
            seconds(1).await;
        };
        tokio::try_join!(refresh(&locks, work()), refresh(&locks, work())).unwrap();
        assert_eq!(effects("refresh").len(), 1);
    }
}

mod wait_forever {
    use crate::fixture::*;

    sample!("wait-forever-1");

    async fn copy_products(shop: u64) -> Result<(), distlock::LockError> {
        record("copy");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        update_index(shop).await
    }

    #[distlock::distributed_lock(key = "index:<shop>")]
    async fn update_index(shop: u64) -> Result<(), distlock::LockError> {
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_call_still_runs_if_the_lock_is_released_after_an_hour() {
        let (_, locks) = start().await;
        let other = locks.lock("import:7").acquire().await.unwrap();
        let release = async {
            seconds(3_600).await;
            assert_eq!(effects("copy"), [""; 0]);
            other.release().await
        };
        tokio::try_join!(locks.scope(import(7)), release).unwrap();
        assert_eq!(effects("copy").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_work_is_not_repeated_when_a_nested_lock_is_busy() {
        let (_, locks) = start().await;
        let _other = locks.lock("index:7").acquire().await.unwrap();
        assert!(locks.scope(import(7)).await.unwrap_err().is_busy());
        assert_eq!(effects("copy").len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn flawed_retry_loop_repeats_the_work() {
        let (_, locks) = start().await;
        let other = locks.lock("index:7").acquire().await.unwrap();
        let retry = async { while import(7).await.is_err_and(|error| error.is_busy()) {} };
        let release = async {
            seconds(2).await;
            other.release().await.unwrap();
        };
        tokio::join!(locks.scope(retry), release);

        let runs = effects("copy").len();
        println!("the body ran {runs} times");
        assert!(runs > 100);
    }
}

mod guard {
    use crate::fixture::*;

    sample!("lock-and-unlock-manually-1");

    #[tokio::test(start_paused = true)]
    async fn shipping_an_order_releases_its_lock_afterwards() {
        let (_, locks) = start().await;
        ship(&locks, 42).await.unwrap();
        assert_eq!(locks.status("order:42").await.unwrap().holders, []);
    }
}

mod run {
    use crate::fixture::*;

    sample!("lock-and-unlock-manually-2");

    #[tokio::test(start_paused = true)]
    async fn run_returns_the_result_of_the_locked_work() {
        let (_, locks) = start().await;
        assert_eq!(ship(&locks, 42).await.unwrap(), "order 42 is shipped");
    }
}

mod force_unlock {
    use crate::fixture::*;

    sample!("lock-and-unlock-manually-3");

    #[tokio::test(start_paused = true)]
    async fn force_unlock_revokes_the_lock_from_its_holder() {
        let (_, locks) = start().await;
        let stuck = locks.lock("order:42").acquire().await.unwrap();
        force_unlock(&locks, 42).await.unwrap();
        assert_eq!(stuck.lease().lost().await, distlock::LostReason::Revoked);
    }
}

mod who_holds {
    use crate::fixture::*;

    sample!("find-out-who-holds-a-lock-1");

    #[tokio::test(start_paused = true)]
    async fn the_holder_can_be_looked_up() {
        let (_, locks) = start().await;
        let _guard = locks.lock("order:42").acquire().await.unwrap();
        assert_eq!(holder(&locks, 42).await.unwrap().unwrap().owner, "web-1");
        assert!(holder(&locks, 43).await.unwrap().is_none());
        assert_eq!(count_locked_orders(&locks).await.unwrap(), 1);
    }
}

mod extend {
    use crate::fixture::*;

    sample!("extend-a-lock-1");

    async fn copy_files() {
        seconds(600).await;
        distlock::assert_locked!("backup");
    }

    #[tokio::test(start_paused = true)]
    async fn the_lock_is_renewed_past_its_ttl() {
        let (_, locks) = start().await;
        locks.scope(backup()).await.unwrap();
    }
}

mod finish_after_a_loss {
    use crate::fixture::*;

    sample!("extend-a-lock-2");

    async fn delete_batch(batch: u32) {
        seconds(25).await;
        record(format!("batch {batch}"));
    }

    #[tokio::test(start_paused = true)]
    async fn the_running_batch_finishes_after_the_lock_is_lost() {
        let (_, locks) = start().await;
        assert!(locks.scope(clean()).await.unwrap_err().is_lost());
        assert_eq!(effects("batch").len(), 3);
    }
}

mod fail_open {
    use crate::fixture::*;

    sample!("fail-open-when-the-store-is-down-1");

    #[tokio::test(start_paused = true)]
    async fn the_work_runs_without_the_lock_during_a_store_outage() {
        let (store, locks) = start().await;
        store.fail(u32::MAX);
        assert_eq!(refresh(&locks).await.unwrap(), 1200);
    }
}

mod nested {
    use crate::fixture::*;

    sample!("reentrant-and-nested-locks-1");

    #[tokio::test(start_paused = true)]
    async fn the_inner_call_reenters_the_lock() {
        let (_, locks) = start().await;
        assert_eq!(locks.scope(ship(42)).await.unwrap(), "label 42");
        distlock::test_util::assert_lock_order(&locks);
    }
}
