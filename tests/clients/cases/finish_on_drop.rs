//! Tests `finish_on_drop`.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    distlock::finish_on_drop(work(app.api)).await
}
