//! The business logic, which both versions share. Redis stands in for the database and the payment
//! provider.

use std::time::Duration;

use error_stack::{Report, ResultExt};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, cmd};
use tokio::time::sleep;

use crate::error::ShopError;

/// The service's own connection to Redis.
#[derive(Clone)]
pub struct Shop(MultiplexedConnection);

impl Shop {
    /// Connects to Redis. The connection is tied to the current Tokio runtime.
    pub async fn connect(url: &str) -> redis::RedisResult<Shop> {
        let timeout = Some(Duration::from_secs(30));
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(timeout)
            .set_response_timeout(timeout);

        let client = Client::open(url)?;
        let connection = client.get_multiplexed_async_connection_with_config(&config);
        Ok(Shop(connection.await?))
    }

    /// Sends one command.
    pub async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Report<ShopError>> {
        let reply = command.query_async(&mut self.0.clone()).await;
        reply.change_context(ShopError::Internal)
    }

    /// Ships one of an order's parcels. The caller must hold the order's lock. Concurrent calls for
    /// the same order increment the `overlaps` counter.
    pub async fn ship(&self, id: u64) -> Result<String, Report<ShopError>> {
        let at_work = format!("at-work:{id}");
        if self.query::<u64>(cmd("INCR").arg(&at_work)).await? > 1 {
            self.query::<()>(cmd("INCR").arg("overlaps")).await?;
        }

        sleep(Duration::from_millis(5)).await;
        self.query::<()>(cmd("DECR").arg(&at_work)).await?;
        Ok(format!("shipped a parcel for order {id}"))
    }

    /// Charges an order, and waits until the `approved:<id>` key confirms the charge.
    pub async fn charge(&self, id: u64) -> Result<String, Report<ShopError>> {
        self.query::<()>(cmd("INCR").arg(format!("charges:{id}")))
            .await?;

        let approved = format!("approved:{id}");
        while !self.query::<bool>(cmd("EXISTS").arg(&approved)).await? {
            sleep(Duration::from_millis(20)).await;
        }
        Ok(format!("receipt for order {id}"))
    }
}
