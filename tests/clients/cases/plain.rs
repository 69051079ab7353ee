//! Calls `work` without distlock. This is the baseline that the other cases are compared with.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
