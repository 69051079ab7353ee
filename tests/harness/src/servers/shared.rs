//! A server for all tests that leave it intact, and look only at keys of their own.

use std::sync::{Arc, Weak};

use tokio::sync::Mutex;

use crate::waiting::admission::admit;

/// A shared server, for use in a `static`. It runs only while a test uses it, so that its folder is
/// removed in the end.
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
