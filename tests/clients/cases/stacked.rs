//! Tests a function that has `#[once]` stacked on top of another lock attribute.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::once(key = "k", global, manager = app.locks, skip(app), idempotent = "24h")]
#[distlock::distributed_lock(key = "lower", global, manager = app.locks)]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
