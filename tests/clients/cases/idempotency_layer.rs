//! Tests `IdempotencyLayer`.

use axum::body::Body;
use axum::http::{Request, Response};
use distlock::http::IdempotencyLayer;
use tower::{Layer, ServiceExt, service_fn};

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<Response<Body>, Error> {
    let layer = IdempotencyLayer::new(app.locks, "api", |_| Some("customer".to_owned()))
        .at_most_once(false);
    let service = layer.layer(service_fn(move |_| handle(app.api.clone())));

    let request = Request::post("/")
        .header("Idempotency-Key", "k")
        .body(Body::empty());
    service.oneshot(request.unwrap()).await
}

async fn handle(api: String) -> Result<Response<Body>, Error> {
    Ok(Response::new(work(api).await?.into()))
}
