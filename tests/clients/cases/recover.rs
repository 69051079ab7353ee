//! Tests `LockManager::recover`.

use distlock::Recovery;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Recovery<Reply>, Error> {
    app.leave_in_doubt("k").await;

    let doubt = app.locks.doubt("k").await?.unwrap();
    app.locks.recover(&doubt, find(app.api)).await
}

async fn find(api: String) -> Result<Option<Reply>, Error> {
    work(api).await.map(Some)
}
