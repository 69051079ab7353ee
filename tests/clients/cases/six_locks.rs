//! Tests six nested locks.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::distributed_lock(key = "1", global, manager = app.locks)]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    second(app).await
}

#[distlock::distributed_lock(key = "2", global, manager = app.locks)]
async fn second(app: App) -> Result<Reply, Error> {
    third(app).await
}

#[distlock::distributed_lock(key = "3", global, manager = app.locks)]
async fn third(app: App) -> Result<Reply, Error> {
    fourth(app).await
}

#[distlock::distributed_lock(key = "4", global, manager = app.locks)]
async fn fourth(app: App) -> Result<Reply, Error> {
    fifth(app).await
}

#[distlock::distributed_lock(key = "5", global, manager = app.locks)]
async fn fifth(app: App) -> Result<Reply, Error> {
    sixth(app).await
}

#[distlock::distributed_lock(key = "6", global, manager = app.locks)]
async fn sixth(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
