//! Tests `track_replay`.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    distlock::track_replay(work(app.api)).await.0
}
