//! A server that several tests share. These tests must not inject faults into it, and must only use
//! their own keys.

use std::sync::{Arc, Weak};

use tokio::sync::Mutex;

use crate::caps::{CappedServer, count_server};
use crate::waiting::admission::admit;

/// A shared server, for use in a `static`. The server is dropped when the last test stops using it.
/// Otherwise, its folder would never be removed, because statics aren't dropped.
pub struct Shared<T>(Mutex<Weak<T>>);

impl<T> Shared<T> {
    pub const fn new() -> Shared<T> {
        Shared(Mutex::const_new(Weak::new()))
    }

    pub async fn get_or_start(&self, start: impl Future<Output = T>) -> Arc<T> {
        admit();
        count_server(CappedServer::Heavy);

        let mut running = self.0.lock().await;
        if let Some(server) = running.upgrade() {
            return server;
        }

        let server = Arc::new(start.await);
        *running = Arc::downgrade(&server);
        server
    }
}
