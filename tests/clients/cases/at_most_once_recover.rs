//! Tests `AtMostOnceRequest::recover`, with a callback that calls `work`.

use std::time::Duration;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    app.leave_in_doubt("k").await;

    let request = app
        .locks
        .lock("k")
        .idempotent(Duration::from_secs(60))
        .name("work")
        .at_most_once();
    let request = request.recover(Duration::from_secs(1), || find(app.api.clone()));
    request.run(async { Ok("not recovered".into()) }).await
}

async fn find(api: String) -> Result<Option<Reply>, Error> {
    work(api).await.map(Some)
}
