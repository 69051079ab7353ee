//! The recipes for semaphores and rate limits.

mod semaphore {
    use crate::fixture::*;

    sample!("limit-concurrency-1");

    #[tokio::test(start_paused = true)]
    async fn a_third_call_is_refused() {
        let (_, locks) = start().await;
        let _first = locks.lock("exports").permits(2).acquire().await.unwrap();
        locks.scope(export(7)).await.unwrap();

        let _second = locks.lock("exports").permits(2).acquire().await.unwrap();
        assert!(locks.scope(export(7)).await.unwrap_err().is_busy());
    }
}

mod streams {
    use crate::fixture::*;

    sample!("limit-concurrency-2");

    #[tokio::test(start_paused = true)]
    async fn a_body_keeps_its_permit() {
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
    async fn ten_calls_start_in_a_second() {
        let (_, locks) = start().await;
        let begun = tokio::time::Instant::now();
        for call in 0..25 {
            locks.scope(geocode("Berlin".to_owned())).await.unwrap();
            assert_eq!(begun.elapsed().as_secs(), call / 10);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_reminder_is_refused() {
        let (_, locks) = start().await;
        locks.scope(remind(7)).await.unwrap();
        assert!(locks.scope(remind(7)).await.unwrap_err().is_busy());
    }
}
