//! The subscription by which waiters learn of releases.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::time::timeout;
use tracing::info;

use super::errors::is_connection_limit;
use super::pools::{Pools, Purpose};
use crate::store::StoreError;

/// After how many seconds the connection is tested again.
const RELISTEN_SECS: u32 = 30;

/// Listens until that fails. Returns why.
pub(super) async fn subscribe(pools: &Pools) -> StoreError {
    let Err(error) = listen(pools).await;
    // After a permanent error, the next attempt comes much later.
    if is_connection_limit(&error) {
        StoreError::permanent(error.to_string())
    } else {
        error
    }
}

async fn listen(pools: &Pools) -> Result<Infallible, StoreError> {
    // Renewals get their connection first.
    if !pools.get(Purpose::Other).await?.is_direct() {
        // A pooler would give the messages to other clients, who don't expect them.
        info!(target: "distlock", "there is a pooler before PostgreSQL, so waiting callers poll");
        return pending().await;
    }
    let mut evicted = pools.evict_listener.subscribe();
    let connection = pools.target.connect().await?;
    loop {
        connection
            .run("LISTEN distlock", pools.target.connect_timeout)
            .await?;
        pools.target.wakeups.subscribed();
        for _ in 0..RELISTEN_SECS {
            if timeout(Duration::from_secs(1), evicted.changed())
                .await
                .is_ok()
            {
                return Err(StoreError::permanent(
                    "the server's connection limit leaves none for notifications",
                ));
            }
            if connection.is_closed() {
                return Err(StoreError::interrupted(
                    "the connection for notifications was closed",
                ));
            }
        }
    }
}
