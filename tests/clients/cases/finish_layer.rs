//! Tests `FinishLayer`.

use distlock::http::FinishLayer;
use tower::{Layer, ServiceExt, service_fn};

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    FinishLayer::new()
        .layer(service_fn(work))
        .oneshot(app.api)
        .await
}
