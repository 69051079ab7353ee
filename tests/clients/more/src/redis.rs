//! Sample user code that reads a key with the `redis` crate.

use std::borrow::Cow;

use redis::AsyncCommands;

pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let mut connection = redis::Client::open(api)?.get_connection_manager().await?;
    let reply: String = connection.get("ping").await?;
    Ok(reply.into())
}
