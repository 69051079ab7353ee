//! `#[once]` on a function that borrows, so its future isn't boxed for spawning.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    borrowing(&app).await
}

#[distlock::once(key = "k", global, manager = app.locks, skip(app))]
async fn borrowing(app: &App) -> Result<Reply, Error> {
    work(app.api.clone()).await
}
