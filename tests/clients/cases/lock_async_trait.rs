//! Tests `#[distributed_lock]` on a method of an `#[async_trait]`.

use async_trait::async_trait;

use crate::app::App;
use crate::body::{Error, Reply, work};

pub(crate) async fn run(app: App) -> Result<Reply, Error> {
    app.ping().await
}

#[async_trait]
trait Ping {
    async fn ping(&self) -> Result<Reply, Error>;
}

#[async_trait]
impl Ping for App {
    #[distlock::distributed_lock(key = "k", global, manager = self.locks)]
    async fn ping(&self) -> Result<Reply, Error> {
        work(self.api.clone()).await
    }
}
