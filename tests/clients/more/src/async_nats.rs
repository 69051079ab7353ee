//! Sample user code that makes a NATS request.

use std::borrow::Cow;

pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let client = async_nats::connect(api).await?;
    let reply = client.request("ping", "".into()).await?;
    Ok(reply.subject.to_string().into())
}
