//! Tests that `#[instrument]` compiles below `#[scheduled]`, with each kind of receiver.
#![deny(warnings)]
#![forbid(unsafe_code)]

use std::future::ready;
use std::sync::Arc;

use distlock::{LockError, scheduled};
use tracing::instrument;

#[derive(Debug)]
pub struct Reports(u64);

impl Reports {
    #[scheduled(key = "borrowed", every = "1h")]
    #[instrument(err)]
    async fn borrowed(&self) -> Result<(), LockError> {
        self.write("borrowed").await;
        Ok(())
    }

    #[scheduled(key = "shared", every = "1h", due = due)]
    #[instrument(skip(self))]
    async fn shared(self: Arc<Self>) {
        self.write(&format!("{due:?}")).await;
    }

    #[scheduled(key = "formatted", every = "1h")]
    #[instrument]
    async fn formatted(self: Arc<Self>) {
        self.write(&format!("{self:?}")).await;
    }

    #[scheduled(key = "owned", every = "1h")]
    #[instrument(skip_all)]
    async fn owned(self) {
        self.write("owned").await;
    }

    async fn write(&self, name: &str) -> u64 {
        ready(self.0 + name.len() as u64).await
    }
}

fn send<T: Send>(_: T) {}

fn main() {
    let reports = Arc::new(Reports(1));
    send(reports.borrowed());
    send(reports.clone().shared());
    send(reports.formatted());
    send(Reports(1).owned());
}
