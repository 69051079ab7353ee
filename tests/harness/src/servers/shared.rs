//! A server that several tests share. These tests must not disrupt it, and must only use their own
//! keys.

use std::sync::{Arc, Weak};

use tokio::sync::Mutex;

use crate::waiting::admission::admit;

/// A shared server, for use in a `static`. It only runs while a test is using it, so that its
/// folder is eventually removed.
pub struct Shared<T>(Mutex<Weak<T>>);

impl<T> Shared<T> {
    pub const fn new() -> Shared<T> {
        Shared(Mutex::const_new(Weak::new()))
    }

    pub async fn get_or_start(&self, start: impl Future<Output = T>) -> Arc<T> {
        admit();

        let mut running = self.0.lock().await;
        if let Some(server) = running.upgrade() {
            return server;
        }

        let server = Arc::new(start.await);
        *running = Arc::downgrade(&server);
        server
    }
}
