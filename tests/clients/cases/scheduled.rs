//! Tests `#[scheduled]`.

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    app.locks.spawn_job(job(app.clone())).await.unwrap()
}

#[distlock::scheduled(key = "job", every = "1s")]
async fn job(app: App) -> Result<(), Error> {
    app.locks.stop_job("job").await;
    work(app.api).await?;
    Ok(())
}
