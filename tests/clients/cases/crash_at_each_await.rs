//! Tests `crash_at_each_await`, with a scenario that calls `work`.

use std::time::Duration;

use distlock::LockManager;
use distlock::test_util::{TestStore, crash_at_each_await};

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    let scenario = async move |store: TestStore| {
        let call = |locks: LockManager| {
            locks
                .lock("k")
                .idempotent(Duration::from_secs(60))
                .name("work")
                .run(async { Ok::<_, Error>(()) })
        };
        store.crash(call).await;
        work(app.api.clone()).await.unwrap();
    };
    crash_at_each_await(scenario).await;
    Ok(())
}
