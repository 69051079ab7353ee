//! The server and client of a gRPC service with one method, written as tonic would generate them.
//! The messages are plain strings.

use std::convert::Infallible;
use std::task::{Context, Poll};

use axum::http::uri::PathAndQuery;
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;
use tower::{Service, service_fn};

use super::servers::Shop;

#[derive(Clone)]
pub(super) struct PaymentsServer(pub(super) Shop);

impl NamedService for PaymentsServer {
    const NAME: &str = "shop.Payments";
}

impl Service<Request<Body>> for PaymentsServer {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shop = self.0.clone();
        let method = service_fn(move |request: tonic::Request<String>| {
            let shop = shop.clone();
            async move {
                let receipt = shop.handle(request.get_ref()).await;
                receipt
                    .map(tonic::Response::new)
                    .map_err(Status::from_error)
            }
        });

        let mut grpc = tonic::server::Grpc::new(ProstCodec::<String, String>::default());
        Box::pin(async move { Ok(grpc.unary(method, request).await) })
    }
}

/// Sends a payment request over a new connection. Returns `None` after any error.
pub(super) async fn pay(address: &str, order: usize) -> Option<String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.ok()?);
    client.ready().await.ok()?;

    let request = tonic::Request::new(order.to_string());
    let path = PathAndQuery::from_static("/shop.Payments/Pay");
    let response = client.unary(request, path, ProstCodec::default()).await;
    Some(response.ok()?.into_inner())
}
