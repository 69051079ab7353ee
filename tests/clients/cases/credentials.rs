//! Tests `LockManagerBuilder::credentials`, whose callback also runs on the watchdog's thread.

use distlock::{Credentials, LockManager};

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    let password = move || {
        let api = app.api.clone();
        async {
            let reply = work(api).await.map_err(|error| error.to_string())?;
            Ok(Credentials::password(reply))
        }
    };

    let locks = LockManager::builder()
        .url(app.store)
        .credentials(password)
        .build()
        .await?;
    locks.lock("k").run(async { Ok(()) }).await
}
