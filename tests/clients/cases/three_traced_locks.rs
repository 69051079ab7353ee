//! Tests three nested locks, each with a `tracing` span.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[tracing::instrument(skip_all)]
#[distlock::distributed_lock(key = "1", global, manager = app.locks)]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    second(app).await
}

#[tracing::instrument(skip_all)]
#[distlock::distributed_lock(key = "2", global, manager = app.locks)]
async fn second(app: App) -> Result<Reply, Error> {
    third(app).await
}

#[tracing::instrument(skip_all)]
#[distlock::distributed_lock(key = "3", global, manager = app.locks)]
async fn third(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
