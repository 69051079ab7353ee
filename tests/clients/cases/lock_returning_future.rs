//! Tests `#[distributed_lock]` on a function that returns its future.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::distributed_lock(key = "k", global, manager = app.locks)]
pub(crate) fn run(app: App) -> impl Future<Output = Result<Reply, Error>> {
    work(app.api)
}
