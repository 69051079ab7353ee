//! Tests `#[once]`.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::once(key = "k", global, manager = app.locks, skip(app), idempotent = "24h")]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
