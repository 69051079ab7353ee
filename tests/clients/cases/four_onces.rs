//! Tests four nested `#[once]` functions.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::once(key = "1", global, manager = app.locks, skip(app), idempotent = "24h")]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    second(app).await
}

#[distlock::once(key = "2", global, manager = app.locks, skip(app), idempotent = "24h")]
async fn second(app: App) -> Result<Reply, Error> {
    third(app).await
}

#[distlock::once(key = "3", global, manager = app.locks, skip(app), idempotent = "24h")]
async fn third(app: App) -> Result<Reply, Error> {
    fourth(app).await
}

#[distlock::once(key = "4", global, manager = app.locks, skip(app), idempotent = "24h")]
async fn fourth(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
