//! The subscription by which waiters learn of releases.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::info;

use super::pools::{Pools, Purpose};
use super::queries::Query;
use crate::store::StoreError;
use crate::stores::wakeups::Wakeups;

/// After how many seconds the subscription is tested again.
const TEST: u32 = 30;

/// How long a notification may take.
const LONGEST_WAY: Duration = Duration::from_secs(2);

/// Listens until that fails. Returns why.
pub(super) async fn subscribe(pools: &Pools, notify: &Query, wakeups: &Arc<Wakeups>) -> StoreError {
    let Err(error) = listen(pools, notify, wakeups).await;
    error
}

/// A notification of our own shows that they arrive.
async fn listen(pools: &Pools, notify: &Query, wakeups: &Arc<Wakeups>) -> Result<Infallible, StoreError> {
    // Renewals get their connection first.
    if !pools.get(Purpose::Other).await?.is_direct() {
        // A pooler would give the messages to other clients, who don't expect them.
        info!(target: "distlock", "there is a pooler before PostgreSQL, so waiting callers poll");
        return pending().await;
    }
    let connection = pools.target.connect(wakeups).await?;
    connection.run("LISTEN distlock", pools.target.connect_timeout).await?;
    loop {
        let token = crate::task::uuid().to_string();
        let test = wakeups.register(&token);
        pools.query(Purpose::Other, notify, &[&token], LONGEST_WAY).await?;
        timeout(LONGEST_WAY, test.woken()).await.map_err(|_| StoreError::unanswered("notifications don't arrive"))?;
        drop(test);
        wakeups.subscribed();
        for _ in 0..TEST {
            sleep(Duration::from_secs(1)).await;
            if connection.is_closed() {
                return Err(StoreError::interrupted("the connection for notifications was closed"));
            }
        }
    }
}
