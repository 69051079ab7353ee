//! Tests `LockManager::scope`.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    app.locks.scope(work(app.api)).await
}
