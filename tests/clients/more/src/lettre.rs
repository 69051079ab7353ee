//! Sample user code that sends an email.

use std::borrow::Cow;

use lettre::{AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor};

pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let email = Message::builder()
        .from("shop@example.com".parse()?)
        .to("customer@example.com".parse()?)
        .body("ping".to_owned())?;

    let mailer = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(api).build();
    Ok(mailer.send(email).await?.code().to_string().into())
}
