//! Measures when Kubernetes is too slow for the time scale.
//!
//! Its API server shares the processors with three members of etcd and with the clients. Under that
//! load, a write may take longer than the timeout of a release, although the probe thread still
//! gets a processor. So a task of the main process keeps replacing a saved value. It takes no lock,
//! and has its own connection, so a release that hangs in a client can't excuse itself.

use std::future::pending;
use std::time::Duration;

use distlock::LockManager;
use distlock::store::Lock;
use harness::holders::now;
use tokio::time::sleep;

use crate::history::nanos;
use crate::loss::Stall;
use crate::scale::scaled;
use crate::settings::Topology;
use crate::world::World;

/// A longer replacement is a stall. It is a read and a write, as is the release of a dropped call.
const SLOW: Duration = Duration::from_millis(100);
/// The pause after a replacement that wasn't slow.
const PAUSE: Duration = Duration::from_millis(100);
/// The timeout of a request, and how long the value is kept. Both outlast any stall.
const HOUR: Duration = Duration::from_secs(3_600);

/// Adds each slow replacement to `stalls`. Never ends.
pub(crate) async fn measure(world: &World, stalls: &mut Vec<Stall>) {
    if world.topology != Topology::Kubernetes {
        return pending().await;
    }
    let locks = loop {
        match LockManager::connect(world.url(&[])).await {
            Ok(locks) => break locks,
            Err(_) => sleep(PAUSE).await,
        }
    };
    let mut lock = Lock::new("probe", "probe", HOUR);
    lock.timeout = HOUR;
    let (store, mut stored) = (locks.store(), None);
    loop {
        let from = now();
        let new = from.to_string();
        // A request fails during some faults.
        if let Ok(found) = store
            .replace_result(lock, stored.as_deref(), &new, HOUR)
            .await
        {
            stored = if found == stored { Some(new) } else { found };
        }
        let to = now();
        if to > from + nanos(scaled(SLOW)) {
            stalls.push(Stall { from, to });
        } else {
            sleep(scaled(PAUSE)).await;
        }
    }
}
