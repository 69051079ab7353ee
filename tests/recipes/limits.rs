//! Tests the recipes for semaphores and rate limits.

mod semaphore {
    use crate::fixture::*;

    sample!("limit-concurrency-1");

    #[tokio::test(start_paused = true)]
    async fn a_call_is_rejected_when_both_permits_are_taken() {
        let (_, locks) = start().await;
        let _first = locks.lock("exports").permits(2).acquire().await.unwrap();
        locks.scope(export(7)).await.unwrap();

        let _second = locks.lock("exports").permits(2).acquire().await.unwrap();
        assert!(locks.scope(export(7)).await.unwrap_err().is_busy());
    }
}

/// Tests the advice in `shared-locks.md` for a limit that depends on the tenant.
mod plans {
    use distlock::{LockError, distributed_lock};

    use crate::fixture::*;

    struct Plan {
        exports: u32,
    }

    struct Shop;

    impl Shop {
        async fn plan(&self, tenant: u32) -> Result<Plan, LockError> {
            Ok(Plan { exports: tenant })
        }

        #[distributed_lock(key = "exports:<tenant>", permits = self.plan(tenant).await?.exports)]
        async fn export(&self, tenant: u32) -> Result<(), LockError> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_tenant_has_its_own_limit() {
        let (_, locks) = start().await;
        let _small = locks.lock("exports:1").permits(1).acquire().await.unwrap();
        let _large = locks.lock("exports:2").permits(2).acquire().await.unwrap();
        assert!(locks.scope(Shop.export(1)).await.unwrap_err().is_busy());
        locks.scope(Shop.export(2)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_raised_limit_takes_effect_only_after_the_old_permit_expires() {
        let (_, locks) = start().await;
        let hour = std::time::Duration::from_secs(3_600);
        let old = locks.lock("exports:2").permits(1).min_hold(hour);
        old.acquire().await.unwrap().release().await.unwrap();

        seconds(3_599).await;
        assert!(locks.scope(Shop.export(2)).await.unwrap_err().is_busy());
        seconds(2).await;
        locks.scope(Shop.export(2)).await.unwrap();
    }
}

mod streams {
    use crate::fixture::*;

    sample!("limit-concurrency-2");

    #[tokio::test(start_paused = true)]
    async fn a_permit_is_held_for_as_long_as_the_response_body_exists() {
        let (_, locks) = start().await;
        let _first = export(&locks).await.unwrap();
        let _second = export(&locks).await.unwrap();
        assert!(export(&locks).await.unwrap_err().is_busy());
    }
}

mod rate {
    use crate::fixture::*;

    sample!("rate-limiting-1");

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_allows_ten_calls_per_second() {
        let (_, locks) = start().await;
        let begun = tokio::time::Instant::now();
        for call in 0..25 {
            locks.scope(geocode("Berlin".to_owned())).await.unwrap();
            assert_eq!(begun.elapsed().as_secs(), call / 10);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_does_not_allow_a_second_reminder_within_the_hour() {
        start().await;
        distlock::test_util::crash_at_each_await(async |store| {
            let mut is_sent = false;
            store
                .crash(async |_| is_sent = remind(7).await.is_ok())
                .await;

            let locks = replica(&store).await;
            seconds(3_590).await;
            assert!(!is_sent || locks.scope(remind(7)).await.is_err_and(|it| it.is_busy()));
            seconds(3_700).await;
            locks.scope(remind(7)).await.unwrap();
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_reminder_right_after_the_first_is_rejected() {
        let (_, locks) = start().await;
        locks.scope(remind(7)).await.unwrap();
        seconds(600).await;

        let Err(LockError::Busy { remaining, .. }) = locks.scope(remind(7)).await else {
            panic!("the second reminder wasn't rejected");
        };
        assert!(
            (3_000..=3_002).contains(&remaining.as_secs()),
            "{remaining:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_without_permits_and_the_same_limit_with_one_permit_exclude_each_other() {
        #[distributed_lock(key = "reminder:<user>", permits = 1, min_hold = "1h")]
        async fn with_one_permit(user: u64) -> Result<(), LockError> {
            Ok(())
        }

        let (store, new) = start().await;
        let old = replica(&store).await;
        old.scope(with_one_permit(1)).await.unwrap();
        new.scope(remind(2)).await.unwrap();

        seconds(3_599).await;
        assert!(new.scope(remind(1)).await.unwrap_err().is_busy());
        assert!(old.scope(with_one_permit(2)).await.unwrap_err().is_busy());

        seconds(3).await;
        new.scope(remind(1)).await.unwrap();
        old.scope(with_one_permit(2)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_counter_in_the_key_resets_a_limit_but_a_revocation_does_not() {
        #[distributed_lock(key = "quota:<resets>", permits = 1, min_hold = "1h", wait = "0s")]
        async fn call(resets: u32) -> Result<(), LockError> {
            Ok(())
        }

        let (_, locks) = start().await;
        locks.scope(call(0)).await.unwrap();
        assert_eq!(locks.revoke("quota:0").await.unwrap().len(), 1);

        seconds(3_500).await;
        assert!(locks.scope(call(0)).await.unwrap_err().is_busy());
        locks.scope(call(1)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn following_the_advice_for_a_nested_limit_keeps_the_limit() {
        let (_, locks) = start().await;
        let hour = std::time::Duration::from_secs(3_600);
        let quota = |key| locks.lock(key).permits(3).min_hold(hour);
        let call = |key| quota(key).run(async { Ok::<_, LockError>(()) });

        let error = quota("same").run(call("same")).await.unwrap_err();
        assert!(error.to_string().contains("another key"), "{error}");

        let four_calls = async {
            for _ in 0..3 {
                call("inner").await.unwrap();
            }
            call("inner").await
        };
        assert!(quota("outer").run(four_calls).await.unwrap_err().is_busy());
    }
}

/// Tests the advice in `shared-locks.md` for a function with several attributes.
mod stacked {
    use distlock::{LockError, distributed_lock};
    use futures_util::future::try_join_all;
    use tokio::time::Instant;

    use crate::fixture::*;

    #[distributed_lock(key = "customer:<customer>", min_hold = "1s", wait = "1m")]
    #[distributed_lock(key = "api", global, permits = 2, min_hold = "1s", wait = "1m")]
    async fn limit_last(customer: u64) -> Result<Instant, LockError> {
        Ok(Instant::now())
    }

    #[distributed_lock(key = "api", global, permits = 2, min_hold = "1s", wait = "1m")]
    #[distributed_lock(key = "customer:<customer>", min_hold = "1s", wait = "1m")]
    async fn limit_first(customer: u64) -> Result<Instant, LockError> {
        Ok(Instant::now())
    }

    /// Makes one call for each of six customers, while the locks of the first two customers are
    /// held. Returns the highest number of calls that started within one second.
    async fn peak(call: impl AsyncFn(u64) -> Result<Instant, LockError>) -> usize {
        let (_, locks) = start().await;
        let first = locks.lock("customer:0").acquire().await.unwrap();
        let second = locks.lock("customer:1").acquire().await.unwrap();
        let release = async {
            seconds(5).await;
            tokio::try_join!(first.release(), second.release())
        };
        let calls = try_join_all((0..6).map(|customer| locks.scope(call(customer))));
        let (mut starts, _) = tokio::try_join!(calls, release).unwrap();

        starts.sort();
        let in_a_second = |(index, first): (usize, &Instant)| {
            starts[index..].partition_point(|start| (*start - *first).as_secs() < 1)
        };
        let peak = starts.iter().enumerate().map(in_a_second).max().unwrap();
        println!("{peak} calls started in one second");
        peak
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_is_enforced_when_it_is_the_innermost_attribute() {
        assert_eq!(peak(limit_last).await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_is_enforced_when_it_is_the_outermost_attribute() {
        assert_eq!(peak(limit_first).await, 2);
    }
}
