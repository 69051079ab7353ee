//! Tests that one panic in the logger affects no more than the call that was logging.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use distlock::LockManager;
use futures_util::future::join_all;
use rstest::rstest;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::calls::{FOREVER, hold, release};

/// Panics on one event, after it has skipped the given number of events that contain the same text.
#[derive(Clone)]
struct PanicsOnce(&'static str, Arc<AtomicI32>);

impl PanicsOnce {
    fn has_panicked(&self) -> bool {
        self.1.load(Ordering::Relaxed) < 0
    }
}

impl<S: tracing::Subscriber> Layer<S> for PanicsOnce {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if format!("{event:?}").contains(self.0) && self.1.fetch_sub(1, Ordering::Relaxed) == 0 {
            std::panic::resume_unwind(Box::new("broken pipe"));
        }
    }
}

/// The first waiter's place in the store's queue is normally handed over to the second.
#[rstest]
#[tokio::test]
async fn a_panic_in_one_waiter_spares_the_others(#[values(0, 1)] skipped: i32) {
    crate::calls::keep_callsites_enabled();
    let logger = PanicsOnce("lock is busy", Arc::new(skipped.into()));
    let _logging =
        tracing::subscriber::set_default(tracing_subscriber::registry().with(logger.clone()));

    let locks = LockManager::in_memory();
    let holder = hold(locks.lock("k").ttl(FOREVER)).await;
    let wait = |_| {
        let request = locks.lock("k").wait(FOREVER);
        tokio::spawn(async { release(hold(request).await).await })
    };
    let waiters: Vec<_> = (0..20).map(wait).collect();

    harness::eventually::eventually("the panic", async || logger.has_panicked()).await;
    release(holder).await;
    let outcomes = join_all(waiters).await;
    assert_eq!(outcomes.iter().filter(|it| it.is_err()).count(), 1);
}

/// Runs as a child process, because the watchdog's thread only uses a global logger.
#[cfg(feature = "redis")]
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn wait_with_a_broken_logger(arguments: &[&str]) {
    let logger = PanicsOnce("can't subscribe to notifications", Arc::default());
    let subscriber = tracing_subscriber::registry().with(logger.clone());
    tracing::subscriber::set_global_default(subscriber).unwrap();

    let locks = crate::fixture::connect(arguments[0]).await;
    tokio::spawn(hold(locks.lock("k").wait(FOREVER)));
    harness::eventually::eventually("the panic", async || logger.has_panicked()).await;
    harness::process::emit("panicked", "");
    std::future::pending::<()>().await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn the_stores_background_task_is_restarted_after_a_panic() {
    let server = harness::server::Server::start().await;
    let locks = crate::fixture::connect(&server.url()).await;
    let _holder = hold(locks.lock("k").ttl(FOREVER)).await;

    let role = "observing: wait with a broken logger";
    let child = harness::process::Child::spawn(role, &[&server.url()]).await;
    let mut kill = redis::cmd("CLIENT");
    kill.arg(&["KILL", "TYPE", "pubsub"]);
    let closes_one = async || server.query::<u32>(&kill).await.unwrap() == 1;

    harness::eventually::eventually("a subscription", closes_one).await;
    child.event("panicked").await;
    harness::eventually::eventually("a new subscription", closes_one).await;
}
