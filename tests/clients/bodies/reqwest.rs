//! Sample user code that makes an HTTP request.

use std::borrow::Cow;

// `Reply` and `Error` both contain the `'static` lifetime on purpose. The compiler erases lifetimes
// when it checks that a future is `Send`, which can make that check fail.
pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    Ok(reqwest::get(api).await?.text().await?.into())
}
