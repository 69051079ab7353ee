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
