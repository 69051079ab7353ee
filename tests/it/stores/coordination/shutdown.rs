//! A shutdown waits for the sweep that is running. Otherwise, a service of short-lived processes
//! might never delete what has expired.

use std::time::{Duration, Instant};

use harness::proxy::{Proxy, Trip};
use harness::server::free_port;

use crate::fixture::{LONG, TIMEOUT, builder};

/// How long after its start a sweep may delay a shutdown.
const MAX_DELAY: Duration = Duration::from_millis(250);

/// Shuts processes down while a proxy holds back the `request` of their first sweep. Each must live
/// for [`MAX_DELAY`]. `url_at` returns the store's URL for another address.
pub(super) async fn waits_for_the_sweep(
    address: &str,
    url_at: impl Fn(&str) -> String,
    request: &str,
) {
    // A process that starts slowly lives long enough without waiting. So there are several.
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
