//! Tests `LockRequest::lead`.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let leader = app.locks.lock("k").lead(|_| work(app.api.clone()));
    leader.await?.unwrap()
}
