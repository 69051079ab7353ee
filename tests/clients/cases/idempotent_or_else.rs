//! Tests `IdempotentRequest::run_or_else`.

use std::time::Duration;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let request = app
        .locks
        .lock("k")
        .idempotent(Duration::from_secs(60))
        .name("work");
    request
        .run_or_else(work(app.api), |error| Err(error.into()))
        .await
}
