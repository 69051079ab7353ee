//! Proxies between the service and its provider, which replace or delay responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// A proxy that forwards every request to the payment provider, but replaces the response to the
/// first charge. The provider makes that charge, but the service never receives the confirmation.
pub(crate) struct Gateway {
    pub(crate) url: String,
    posts: Arc<AtomicUsize>,
    _server: Server,
}

/// The response that the gateway sends instead of the provider's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Own {
    pub(crate) status: u16,
    pub(crate) body: &'static str,
}

impl Gateway {
    pub(crate) async fn before(provider: &str, own: Own) -> Gateway {
        let posts = Arc::new(AtomicUsize::new(0));
        let (url, server) = serve(Router::new().fallback(answer_first).with_state((
            provider.to_owned(),
            own,
            posts.clone(),
        )))
        .await;
        Gateway {
            url,
            posts,
            _server: server,
        }
    }

    /// Returns the number of charge requests that the gateway has received.
    pub(crate) fn posts(&self) -> usize {
        self.posts.load(Ordering::Relaxed)
    }
}

type Answering = State<(String, Own, Arc<AtomicUsize>)>;

async fn answer_first(
    State((to, own, posts)): Answering,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Response {
    let reply = pass_on(&to, &method, &uri, body).await;
    if method == Method::POST && posts.fetch_add(1, Ordering::Relaxed) == 0 {
        // Include a `Location` header, so that a client that follows redirects would charge again.
        return (
            StatusCode::from_u16(own.status).unwrap(),
            [("location", "/charge")],
            own.body,
        )
            .into_response();
    }
    reply
}

/// A proxy that forwards every request to the payment provider, but holds back the response that
/// lists all charges until `let_go` is called. The list may be out of date by then.
pub(crate) struct SlowList {
    pub(crate) url: String,
    waiting: Arc<Waiting>,
    _server: Server,
}

struct Waiting {
    there: Semaphore,
    let_go: Semaphore,
}

impl SlowList {
    pub(crate) async fn before(provider: &str) -> SlowList {
        let waiting = Arc::new(Waiting {
            there: Semaphore::new(0),
            let_go: Semaphore::new(0),
        });
        let router = Router::new()
            .fallback(keep_list)
            .with_state((provider.to_owned(), waiting.clone()));
        let (url, server) = serve(router).await;
        SlowList {
            url,
            waiting,
            _server: server,
        }
    }

    /// Waits until the proxy is holding back a list of charges.
    pub(crate) async fn is_there(&self) {
        self.waiting.there.acquire().await.unwrap().forget();
    }

    /// Lets the proxy deliver one list of charges that it is holding back.
    pub(crate) fn let_go(&self) {
        self.waiting.let_go.add_permits(1);
    }
}

type Keeping = State<(String, Arc<Waiting>)>;

async fn keep_list(
    State((to, waiting)): Keeping,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Response {
    let reply = pass_on(&to, &method, &uri, body).await;
    if uri == "/charges" {
        waiting.there.add_permits(1);
        waiting.let_go.acquire().await.unwrap().forget();
    }
    reply
}

async fn pass_on(to: &str, method: &Method, uri: &Uri, body: Bytes) -> Response {
    let request = reqwest::Client::new().request(method.clone(), format!("{to}{uri}"));
    let reply = request
        .header("content-type", "application/json")
        .body(body)
        .send()
        .await
        .unwrap();
    (reply.status(), reply.bytes().await.unwrap()).into_response()
}

/// A server task that is aborted on drop.
struct Server(JoinHandle<()>);

async fn serve(router: Router) -> (String, Server) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (
        url,
        Server(tokio::spawn(async move {
            axum::serve(listener, router).await.unwrap();
        })),
    )
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.abort();
    }
}
