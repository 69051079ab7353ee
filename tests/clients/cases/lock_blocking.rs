//! Tests a `blocking` function that runs `work` on a thread of Tokio's blocking pool.

use tokio::runtime::Handle;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    tokio::task::spawn_blocking(|| locked(app)).await.unwrap()
}

#[distlock::distributed_lock(key = "k", global, manager = app.locks, blocking)]
fn locked(app: App) -> Result<Reply, Error> {
    Handle::current().block_on(work(app.api))
}
