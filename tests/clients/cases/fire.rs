//! Tests `TestStore::fire`, which needs a paused clock.

use std::time::SystemTime;

use distlock::test_util::{TestStore, follow_tokio_clock};

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    follow_tokio_clock(SystemTime::now());
    TestStore::new().fire("job", job(app.api)).await.unwrap();
    Ok(())
}

#[distlock::scheduled(key = "job", every = "1h")]
async fn job(api: String) -> Result<(), Error> {
    work(api).await?;
    Ok(())
}
