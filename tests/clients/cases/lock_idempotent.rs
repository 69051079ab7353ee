//! Tests `#[distributed_lock]` with `idempotent`, a lease and a fencing token.

use crate::app::App;
use crate::body::{Error, Reply, work};

#[distlock::distributed_lock(key = "k", global, manager = app.locks, idempotent = "1m", fingerprint = app.api, lease = lease, fencing_token = token)]
pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let reply = work(app.api).await;
    assert_eq!(lease.fencing_token(), Some(token));
    reply
}
