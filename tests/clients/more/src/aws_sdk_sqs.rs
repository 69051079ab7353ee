//! Sample user code that sends a message to SQS.

use std::borrow::Cow;

pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let client = aws_sdk_sqs::Client::new(&aws_config::load_from_env().await);
    let request = client.send_message().queue_url(api).message_body("ping");
    Ok(request.send().await?.message_id.unwrap_or_default().into())
}
