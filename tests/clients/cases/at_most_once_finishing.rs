//! Tests `AtMostOnceRequest::run` with `OnDrop::Finish`.

use std::time::Duration;

use distlock::OnDrop;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    let request = app
        .locks
        .lock("k")
        .idempotent(Duration::from_secs(60))
        .name("work")
        .at_most_once()
        .on_drop(OnDrop::Finish);
    request.run(work(app.api)).await
}
