//! Tests `#[distributed_lock]` with `or_else`.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::distributed_lock(key = "k", global, manager = app.locks, or_else = |error| Err(error.into()))]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
