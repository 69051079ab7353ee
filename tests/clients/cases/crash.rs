//! Tests `TestStore::crash`.

use std::time::Duration;

use distlock::test_util::TestStore;

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    let call = |locks: distlock::LockManager| {
        locks
            .lock("k")
            .idempotent(Duration::from_secs(60))
            .name("work")
            .run(work(app.api))
    };
    TestStore::new().crash(call).await;
    Ok(())
}
