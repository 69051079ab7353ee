//! Tests a job that calls a locked function.

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    app.locks.spawn_job(job(app.clone())).await.unwrap()
}

#[distlock::scheduled(key = "job", every = "1s")]
async fn job(app: App) -> Result<(), Error> {
    app.locks.stop_job("job").await;
    locked(app).await?;
    Ok(())
}

#[distlock::distributed_lock(key = "k", global, manager = app.locks)]
async fn locked(app: App) -> Result<Reply, Error> {
    work(app.api).await
}
