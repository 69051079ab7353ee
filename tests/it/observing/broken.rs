//! Tests that locks keep working when the metrics recorder panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use crate::calls::{SHORT_TTL, acquire_and_release};
use harness::process::Child;
use harness::server::Server;

/// Panics whenever a metric is registered, and counts how often that happens.
#[derive(Clone, Default)]
struct Broken(Arc<AtomicU64>);

impl Broken {
    fn panic(&self) -> ! {
        self.0.fetch_add(1, Ordering::Relaxed);
        // Use `resume_unwind` to skip the panic hook, because printing a backtrace can take a whole
        // ttl on a slow machine.
        std::panic::resume_unwind(Box::new("as it should"));
    }
}

impl Recorder for Broken {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        self.panic()
    }
    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        self.panic()
    }
    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        self.panic()
    }
}

/// Runs as a child process, because the watchdog's thread only uses the recorder if it is installed
/// globally.
pub(crate) fn lock_with_a_broken_recorder(arguments: &[&str]) {
    let recorder = Broken::default();
    metrics::set_global_recorder(recorder.clone()).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let locks = crate::fixture::connect(arguments[0]).await;
        let guard = locks.lock("k").ttl(SHORT_TTL).acquire().await.unwrap();
        let told = recorder.0.load(Ordering::Relaxed);
        assert!(told > 0, "it was not told of the acquisition");
        assert!(locks.lock("k").acquire().await.unwrap_err().is_busy());
        // Wait for one ttl, so that the watchdog renews the lock and records metrics.
        tokio::time::sleep(SHORT_TTL).await;
        assert!(
            recorder.0.load(Ordering::Relaxed) > told + 3,
            "it was not told of renewals"
        );
        guard.lease().ensure_held().unwrap();
        guard.release().await.unwrap();
        // The watchdog releases a dropped guard's lock.
        drop(locks.lock("k").acquire().await.unwrap());
        acquire_and_release(locks.lock("k").wait(Duration::from_secs(60))).await;
        locks.shutdown(Duration::from_secs(60)).await;
    });
    println!("@done");
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_panicking_recorder_does_not_affect_locks_or_calls() {
    let server = Server::start().await;
    let child = Child::spawn("observing: lock with a broken recorder", &[&server.url()]).await;
    child.event("done").await;
    assert!(child.wait().await.status.success());
    assert_eq!(server.keys().await, [""; 0]);
}
