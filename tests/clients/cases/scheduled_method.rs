//! Tests `#[scheduled]` with `or_else`, on a method that borrows `self`.

use crate::app::App;
use crate::body::{Error, work};

pub(crate) async fn run(app: App) -> Result<(), Error> {
    app.job().await
}

impl App {
    #[distlock::scheduled(key = "job", every = "1s", manager = self.locks, or_else = |error| Err(error.into()))]
    async fn job(&self) -> Result<(), Error> {
        self.locks.stop_job("job").await;
        work(self.api.clone()).await?;
        Ok(())
    }
}
