//! Tests a `#[once]` function that calls `work` both in its body and in its `recover` expression.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::once(key = "k", global, manager = app.locks, skip(app), recover = find(app.api.clone()), settle = "1m", or_else = |error| Err(error.into()), idempotent = "24h")]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    work(app.api).await
}

async fn find(api: String) -> Result<Option<Reply>, Error> {
    work(api).await.map(Some)
}
