//! Tests `#[once]` on a function that borrows its argument. Such a function's future can't be
//! spawned, so the macro skips the boxing that spawning would need.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    borrowing(&app).await
}

#[distlock::once(key = "k", global, manager = app.locks, skip(app), idempotent = "24h")]
async fn borrowing(app: &App) -> Result<Reply, Error> {
    work(app.api.clone()).await
}
