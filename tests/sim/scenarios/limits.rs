//! Tests `recover` above an attribute with `permits`. Each lookup has a permit, and no pause has one.

use std::sync::Mutex;

use distlock::distributed_lock;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::*;
use crate::sim::facade;

type Found = Result<Option<u32>, LockError>;

/// A provider that records when each lookup began and ended.
#[derive(Default)]
struct Provider {
    lookups: Mutex<Vec<(Duration, Duration)>>,
}

impl Provider {
    async fn find(&self, time: Duration) -> Found {
        let began = age();
        sleep(time).await;
        self.lookups.lock().unwrap().push((began, age()));
        Ok(None)
    }

    fn most_at_once(&self) -> usize {
        let lookups = self.lookups.lock().unwrap();
        let at = |time| {
            lookups
                .iter()
                .filter(|(a, b)| (*a..*b).contains(&time))
                .count()
        };
        lookups.iter().map(|(began, _)| at(*began)).max().unwrap()
    }
}

/// A function's outcome. An error leaves its key in doubt.
fn outcome(fails: bool) -> Result<u32, LockError> {
    if fails {
        Err(LockError::NotInstalled)
    } else {
        Ok(1)
    }
}

#[distributed_lock(
    key = "order:<id>", idempotent = "1h", recover = provider.find(lookup), settle = "5s",
    wait = "10m", on_drop = cancel, skip(provider, lookup, fails), crate = facade
)]
#[distributed_lock(key = "api", global, permits = 2, max_hold = "3s", wait = "10m", crate = facade)]
async fn pay(
    provider: &Provider,
    id: u32,
    lookup: Duration,
    fails: bool,
) -> Result<u32, LockError> {
    let _ = (provider, id, lookup);
    outcome(fails)
}

#[test]
fn the_max_hold_of_a_limit_stops_a_lookup_that_hangs() {
    scenario(async |locks, _| {
        let (provider, forever) = (Provider::default(), ms(100_000_000));
        let pay = |lookup, fails| Box::pin(locks.scope(pay(&provider, 1, lookup, fails)));
        pay(forever, true).await.unwrap_err();

        let error = pay(forever, false).await.unwrap_err();
        assert!(error.is_lost() && age() < ms(3_100), "{error}");
        assert_eq!(pay(ms(2_000), false).await.unwrap(), 1);
    });
}

#[test]
fn a_limit_applies_to_lookups() {
    scenario(async |locks, _| {
        let provider = Provider::default();
        let pay = |id, fails| Box::pin(locks.scope(pay(&provider, id, ms(500), fails)));
        join_all((0..20).map(|id| pay(id, true))).await;

        let paid = join_all((0..20).map(|id| pay(id, false))).await;
        assert!(paid.iter().all(Result::is_ok), "{paid:?}");
        assert_eq!(provider.most_at_once(), 2);
    });
}

#[test]
fn two_limits_return_their_permits_for_each_pause() {
    #[distributed_lock(
        key = "order", global, idempotent = "1h", recover = provider.find(ms(100)), settle = "5s",
        wait = "1m", on_drop = cancel, skip(provider, fails), crate = facade
    )]
    #[distributed_lock(key = "bank", global, permits = 1, crate = facade)]
    #[distributed_lock(key = "api", global, permits = 1, lease = lease, crate = facade)]
    async fn pay(provider: &Provider, fails: bool) -> Result<u32, LockError> {
        let _ = provider;
        lease.ensure_held()?;
        outcome(fails)
    }

    scenario(async |locks, _| {
        let provider = Provider::default();
        let pay = |fails| Box::pin(locks.scope(pay(&provider, fails)));
        pay(true).await.unwrap_err();

        let mut retry = pay(false);
        timeout(ms(500), retry.as_mut()).await.unwrap_err();
        let both = locks.lock_all(["bank", "api"]).acquire().await.unwrap();
        both.release().await.unwrap();

        assert_eq!(retry.await.unwrap(), 1);
    });
}

#[test]
fn each_call_from_recover_counts_against_a_rate_limit() {
    #[distributed_lock(key = "api", global, permits = 1, min_hold = "2s", crate = facade)]
    async fn page(provider: &Provider) -> Found {
        provider.find(ms(0)).await
    }

    async fn search(provider: &Provider) -> Found {
        let (first, second) = tokio::join!(page(provider), page(provider));
        Ok(first?.or(second?))
    }

    #[distributed_lock(
        key = "request:<request>", idempotent = "1h", at_most_once, on_drop = cancel,
        skip(provider, fails), crate = facade
    )]
    #[distributed_lock(
        key = "order", global, idempotent = "1h", recover = search(provider), settle = "1s",
        wait = "1m", on_drop = cancel, skip(provider, request, fails), crate = facade
    )]
    #[distributed_lock(key = "api", global, permits = 1, min_hold = "2s", wait = "1m", crate = facade)]
    async fn pay(provider: &Provider, request: u32, fails: bool) -> Result<u32, LockError> {
        let _ = request;
        provider.find(ms(0)).await?;
        outcome(fails)
    }

    scenario(async |locks, _| {
        let provider = Provider::default();
        let pay = |request, fails| Box::pin(locks.scope(pay(&provider, request, fails)));
        pay(1, true).await.unwrap_err();

        // Only the lower key is in doubt.
        assert_eq!(pay(2, false).await.unwrap(), 1);
        let requests = provider.lookups.lock().unwrap().clone();
        assert_eq!(requests.len(), 4);
        assert!(
            requests.is_sorted_by(|a, b| a.0 + ms(2_000) <= b.0),
            "{requests:?}"
        );
    });
}

/// A call that the stream has paused holds the lookup's permit while the loop's body needs one.
#[test]
fn a_call_from_recover_without_renewals_can_use_a_permit_with_a_shorter_ttl() {
    #[distributed_lock(
        key = "api", global, permits = 1, ttl = "1m", min_hold = "20s", watchdog = false,
        lease = lease, crate = facade
    )]
    async fn search(provider: &Provider) -> Found {
        lease.ensure_held()?;
        provider.find(ms(0)).await
    }

    #[distributed_lock(
        key = "order", global, idempotent = "1h", recover = search(provider), settle = "1s",
        wait = "1m", on_drop = cancel, skip(provider, fails), crate = facade
    )]
    #[distributed_lock(key = "api", global, permits = 1, ttl = "3s", wait = "1m", crate = facade)]
    async fn pay(provider: &Provider, fails: bool) -> Result<u32, LockError> {
        let _ = provider;
        outcome(fails)
    }

    scenario(async |locks, _| {
        let provider = Provider::default();
        let pay = |fails| Box::pin(locks.scope(pay(&provider, fails)));
        pay(true).await.unwrap_err();

        // The function needs the only permit, which each of the two lookups keeps for its `min_hold`.
        assert_eq!(pay(false).await.unwrap(), 1);
        assert!((ms(40_000)..ms(41_000)).contains(&age()), "{:?}", age());
    });
}

#[test]
fn the_calls_from_recover_use_other_free_permits_too() {
    #[distributed_lock(key = "api", global, permits = 10, crate = facade)]
    async fn page(provider: &Provider) -> Found {
        provider.find(ms(500)).await
    }

    async fn search(provider: &Provider) -> Found {
        let mut pages = stream::iter(0..6).map(|_| page(provider)).buffered(4);
        while let Some(found) = pages.next().await {
            found?;
            page(provider).await?;
        }
        Ok(Some(7))
    }

    #[distributed_lock(
        key = "order", global, idempotent = "1h", recover = Box::pin(search(provider)),
        settle = "1s", wait = "1m", on_drop = cancel, skip(provider), crate = facade
    )]
    #[distributed_lock(key = "api", global, permits = 10, max_hold = "5s", crate = facade)]
    async fn pay(provider: &Provider) -> Result<u32, LockError> {
        let _ = provider;
        outcome(true)
    }

    scenario(async |locks, _| {
        let provider = Provider::default();
        let pay = || Box::pin(locks.scope(pay(&provider)));
        pay().await.unwrap_err();
        assert_eq!(pay().await.unwrap(), 7);
    });
}
