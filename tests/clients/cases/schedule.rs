//! Tests `LockRequest::schedule`.

use std::time::Duration;

use distlock::Schedule;

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    let (locks, schedule) = (app.locks.clone(), Schedule::every(Duration::from_secs(1)));
    let job = locks
        .lock("job")
        .schedule(schedule, move |_| job(app.clone()));
    Ok(locks.spawn_job(job).await.unwrap()?)
}

async fn job(app: App) -> Result<(), Error> {
    app.locks.stop_job("job").await;
    work(app.api).await?;
    Ok(())
}
