//! Sample user code that downloads an object from S3.

use std::borrow::Cow;

use object_store::ObjectStoreExt;
use object_store::aws::AmazonS3Builder;

pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let store = AmazonS3Builder::new().with_url(api).build()?;
    let bytes = store.get(&"ping".into()).await?.bytes().await?;
    Ok(String::from_utf8(bytes.into())?.into())
}
