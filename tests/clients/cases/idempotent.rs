//! Tests `IdempotentRequest::run`.

use std::time::Duration;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let request = app
        .locks
        .lock("k")
        .idempotent(Duration::from_secs(60))
        .name("work");
    request.run(work(app.api)).await
}
