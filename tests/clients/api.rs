//! A local HTTP server that the code in `bodies/` sends its requests to.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::Uri;
use tokio::net::TcpListener;

/// The response to every request.
pub(crate) const REPLY: &str = "pong";

/// The server, which runs until its runtime is dropped.
pub(crate) struct Api {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Api {
    pub(crate) async fn start() -> Api {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());

        let requests = Arc::new(Mutex::new(Vec::new()));
        let received = requests.clone();
        let router = Router::new().fallback(async move |uri: Uri| {
            received.lock().unwrap().push(uri.path()[1..].to_owned());
            REPLY
        });

        tokio::spawn(axum::serve(listener, router).into_future());
        Api { url, requests }
    }

    /// Returns the path of each request so far, without its leading slash.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}
