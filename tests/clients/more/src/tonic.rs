//! Sample user code that makes a gRPC call in the way that tonic's generated clients do.

use std::borrow::Cow;

use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic::{Request, Response};
use tonic_prost::ProstCodec;

pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let mut client = Grpc::new(Endpoint::new(api)?.connect().await?);
    client.ready().await?;

    let (request, path) = (Request::new(()), "/Api/Ping".parse()?);
    let reply: Response<String> = client.unary(request, path, ProstCodec::default()).await?;
    Ok(reply.into_inner().into())
}
