//! Tests `LockRequest::run`.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let request = app.locks.lock("k");
    request.run(work(app.api)).await
}
