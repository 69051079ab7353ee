//! Tests `Lease::spawn_blocking`, with a closure that owns the future returned by `work`.

use tokio::runtime::Handle;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let guard = app.locks.lock("k").acquire().await?;
    let body = work(app.api);
    guard
        .lease()
        .spawn_blocking(|| Handle::current().block_on(body))
        .await?
}
