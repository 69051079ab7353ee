//! Tests `LockRequest::run` with `OnDrop::Finish`.

use distlock::OnDrop;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let request = app.locks.lock("k").on_drop(OnDrop::Finish);
    request.run(work(app.api)).await
}
