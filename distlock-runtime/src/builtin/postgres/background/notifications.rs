//! The `LISTEN` connection, which the server uses to wake waiters when a lock is released.

use std::future::pending;
use std::time::Duration;

use tokio::time::timeout;
use tracing::info;

use crate::builtin::postgres::errors::is_connection_limit;
use crate::builtin::postgres::pooling::pools::{Pools, Purpose};
use crate::store::StoreError;

/// The interval at which `LISTEN` is repeated, to detect a dead connection.
const RELISTEN_SECS: u32 = 30;

/// Listens for notifications until an error occurs, and returns that error.
pub(crate) async fn subscribe(pools: &Pools) -> StoreError {
    let Err(error) = listen(pools).await;
    // If the server has reached its connection limit, report a permanent error, so that the caller
    // waits much longer before retrying.
    if is_connection_limit(&error) {
        StoreError::permanent(error.to_string())
    } else {
        error
    }
}

/// Opens a connection outside the pools, and keeps it subscribed. The connection's driver task
/// delivers the notifications.
async fn listen(pools: &Pools) -> Result<!, StoreError> {
    // Connect the pool first, so that renewals have a connection before the listener takes one.
    if !pools.get(Purpose::Other).await?.is_direct() {
        // Don't use `LISTEN` behind a pooler, which would deliver our notifications to other
        // clients that don't expect them.
        pools.pooler_notice.call_once(|| {
            info!(target: "distlock", "PostgreSQL is behind a connection pooler, so waiting calls \
                will poll instead of listening for notifications");
        });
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
                    "stopped listening for notifications, because the server has reached its \
                     connection limit",
                ));
            }

            if connection.is_closed() {
                return Err(StoreError::interrupted(
                    "the connection that listens for notifications was closed",
                ));
            }
        }
    }
}
