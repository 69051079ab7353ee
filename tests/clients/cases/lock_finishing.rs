//! Tests `#[distributed_lock]` with `on_drop = finish`.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::distributed_lock(key = "k", global, manager = app.locks, on_drop = finish)]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
