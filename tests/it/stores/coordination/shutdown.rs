//! Checks that a shutdown waits for a running sweep of expired data. Otherwise, a service with
//! short-lived processes might never delete that data.

use std::time::{Duration, Instant};

use harness::proxy::{Proxy, Trip};
use harness::server::free_port;

use crate::fixture::{LONG, TIMEOUT, builder};

/// The longest that a shutdown waits for a sweep, measured from the start of the sweep.
const MAX_DELAY: Duration = Duration::from_millis(250);

/// Asserts that a shutdown waits for the lock manager's first sweep. A proxy delays the sweep by
/// [`MAX_DELAY`], so the shutdown must not finish sooner than that after the manager started.
/// `request` is a substring that identifies the request to delay, and `url_at` builds the store's
/// URL from an address.
pub(super) async fn waits_for_the_sweep(
    address: &str,
    url_at: impl Fn(&str) -> String,
    request: &str,
) {
    // Repeat the check, because a slow start could make one round pass even if the shutdown didn't
    // wait.
    for _ in 0..10 {
        let proxy = Proxy::start_before(address.to_owned(), free_port()).await;
        proxy.arm(request, 0, Trip::Late(MAX_DELAY));

        let begin = Instant::now();
        let process = builder(url_at(&proxy.address())).ttl(30 * TIMEOUT);
        let locks = process.build().await.unwrap();
        proxy.tripped(1).await;
        locks.shutdown(LONG).await;

        let lifetime = begin.elapsed();
        assert!(
            lifetime >= MAX_DELAY,
            "the process has ended after {lifetime:?}, during its sweep"
        );
    }
}
