//! Tests `LockManager::spawn_job`.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    app.locks.spawn_job(work(app.api)).await.unwrap()
}
