//! The function without distlock, which the other cases are compared with.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
