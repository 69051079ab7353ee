//! Stands between one client and all of its servers, names each request, and lets a test choose
//! one of them for a fault.
//!
//! A [`Proxy`](crate::proxy::Proxy) searches for a string that the test's author has chosen. An
//! interceptor understands enough of each protocol to tell the requests apart, so a test can inject
//! a fault into each request in turn without knowing what the client sends. A fault affects only
//! the request's own connection, and it ends when the test calls [`Interceptor::deliver`], never on
//! a timer.

mod connection;
mod protocol;

use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::connection::Connection;
use self::protocol::Protocol;
use crate::runtime::runtime;

const LOOPBACK: &str = "127.0.0.1:";

/// How long a port must have been unused before it closes. A lock manager keeps repeating its
/// releases after a shutdown, and would do so for a whole `ttl` if its server seemed to be down.
const LINGER: Duration = Duration::from_secs(5);

/// What happens to the chosen request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request is held back until [`Interceptor::deliver`], together with everything that
    /// follows on its connection. It is delivered even if the client has closed the connection.
    Hold,
    /// The client's connection is reset, but [`Interceptor::deliver`] still delivers the request.
    HoldAndReset,
    /// The server receives the request, and the client's connection is reset in place of the reply.
    LoseReply,
    /// Until [`Interceptor::deliver`], every request with this name is dropped, and its connection
    /// is reset.
    Reject,
}

/// Identifies a request in a way that doesn't depend on other kinds of requests, such as
/// heartbeats.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Request {
    /// The command, script or statement, such as `SET`.
    pub name: String,
    /// The keys that the request mentions, out of those passed to [`Interceptor::arm`]. Each key is
    /// represented by its position. This is `None` if the request is encrypted.
    pub keys: Option<Vec<usize>>,
    /// The number of such requests so far, including this one.
    pub count: usize,
}

/// What has happened since [`Interceptor::arm`].
#[derive(Clone, Debug, Default)]
pub struct History {
    pub requests: Vec<Request>,
    /// The chosen request, its fault, and when the request was intercepted.
    pub fault: Option<(Request, Fault, Instant)>,
    /// The number of requests that [`Fault::Reject`] has dropped.
    pub rejections: usize,
    /// Whether a later request has overtaken the chosen one, or has queued up behind it.
    pub is_followed: bool,
    /// When the fault ended, and the server had handled the request that was held back.
    pub delivered_at: Option<Instant>,
    may_deliver: bool,
    /// The server that the chosen request was sent to.
    server: usize,
}

/// Listens on a port of its own for each of a URL's servers.
pub struct Interceptor {
    url: String,
    shared: Arc<Shared>,
    /// Keeps the ports open.
    _alive: Arc<()>,
}

/// The state that an interceptor shares with its connections.
struct Shared {
    protocol: Protocol,
    /// Each server's port, and the port that the interceptor listens on in its place.
    ports: Vec<(u16, u16)>,
    chooser: Mutex<Option<Chooser>>,
    history: watch::Sender<History>,
}

type Choose = dyn FnMut(&Request) -> Option<Fault> + Send;

struct Chooser {
    keys: Vec<String>,
    choose: Box<Choose>,
}

impl Interceptor {
    /// Starts an interceptor in front of every loopback address in a store's URL.
    pub fn start(url: &str) -> Interceptor {
        let mut listeners = Vec::new();
        let mut ports = Vec::new();
        for rest in url.split(LOOPBACK).skip(1) {
            let digits = rest.split(|it: char| !it.is_ascii_digit()).next().unwrap();
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            ports.push((
                digits.parse().unwrap(),
                listener.local_addr().unwrap().port(),
            ));
            listeners.push(listener);
        }

        let shared = Arc::new(Shared {
            protocol: Protocol::of(url),
            ports,
            chooser: Mutex::default(),
            history: watch::Sender::default(),
        });
        let alive = Arc::new(());
        for (server, listener) in listeners.into_iter().enumerate() {
            let interceptor = Arc::downgrade(&alive);
            runtime().spawn(accept(listener, server, shared.clone(), interceptor));
        }

        Interceptor {
            url: String::from_utf8(shared.redirect(url.as_bytes())).unwrap(),
            _alive: alive,
            shared,
        }
    }

    /// Returns the URL that leads through the interceptor.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Starts to record requests, and passes each one to `choose` until it returns a fault.
    pub fn arm(
        &self,
        keys: &[String],
        choose: impl FnMut(&Request) -> Option<Fault> + Send + 'static,
    ) {
        *self.shared.chooser.lock().unwrap() = Some(Chooser {
            keys: keys.to_vec(),
            choose: Box::new(choose),
        });
    }

    /// Stops recording requests and choosing among them. A fault that has begun continues.
    pub fn disarm(&self) {
        self.shared.chooser.lock().unwrap().take();
    }

    pub fn history(&self) -> History {
        self.shared.history.borrow().clone()
    }

    /// Waits until the history meets a condition.
    pub async fn until(&self, condition: impl FnMut(&History) -> bool) {
        self.shared.until(condition).await;
    }

    /// Ends the fault, if there is one, and waits until the server has handled the request that was
    /// held back.
    pub async fn deliver(&self) {
        self.shared.history.send_modify(|history| {
            history.may_deliver = history.fault.is_some();
            if let Some((_, Fault::Reject, _)) = history.fault {
                history.delivered_at.get_or_insert_with(Instant::now);
            }
        });
        self.until(|history| !history.may_deliver || history.delivered_at.is_some())
            .await;
    }
}

impl Drop for Interceptor {
    fn drop(&mut self) {
        self.disarm();
        self.shared
            .history
            .send_modify(|history| history.may_deliver = true);
    }
}

/// Accepts the connections to one server, until both the interceptor and its client are gone.
async fn accept(
    listener: std::net::TcpListener,
    server: usize,
    shared: Arc<Shared>,
    interceptor: Weak<()>,
) {
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();

    let mut connections = JoinSet::new();
    loop {
        if let Ok(Ok((client, _))) = timeout(LINGER, listener.accept()).await {
            connections.spawn(Connection::serve(client, server, shared.clone()));
            continue;
        }

        let was_idle = connections.is_empty();
        while connections.try_join_next().is_some() {}
        if was_idle && interceptor.strong_count() == 0 {
            return;
        }
    }
}

impl Shared {
    /// Records a request, and returns the fault that applies to it.
    fn inspect(&self, server: usize, name: &str, data: &[u8]) -> Option<Fault> {
        let mut chooser = self.chooser.lock().unwrap();
        let Chooser { keys, choose } = chooser.as_mut()?;

        let text = String::from_utf8_lossy(data);
        let mentioned = (0..keys.len()).filter(|index| text.contains(&keys[*index]));
        let mut request = Request {
            name: match self.protocol {
                Protocol::Redis => format!("{name} on server {server}"),
                _ => name.to_owned(),
            },
            keys: (name != protocol::ENCRYPTED).then(|| mentioned.collect()),
            count: 1,
        };

        let mut fault = None;
        self.history.send_modify(|history| {
            let earlier = history.requests.iter().filter(|it| it.is_like(&request));
            request.count += earlier.count();
            history.requests.push(request.clone());

            fault = match &history.fault {
                None => choose(&request).inspect(|fault| {
                    history.fault = Some((request, *fault, Instant::now()));
                    history.server = server;
                }),
                Some((chosen, Fault::Reject, _)) if !history.may_deliver => {
                    chosen.is_like(&request).then_some(Fault::Reject)
                }
                Some(_) => None,
            };
            history.rejections += usize::from(fault == Some(Fault::Reject));
        });
        fault
    }

    /// Returns whether a request that is sent to `server` now could overtake the chosen request.
    /// Redis servers are independent of each other, whereas the servers of other stores share their
    /// data.
    fn may_overtake(&self, server: usize) -> bool {
        let history = self.history.borrow();
        history.fault.is_some() && (self.protocol != Protocol::Redis || history.server == server)
    }

    /// Replaces the servers' ports by our own. This keeps a client from bypassing the interceptor
    /// after a cluster has announced its nodes. All of these ports have five digits, so the length
    /// of a reply doesn't change.
    fn redirect(&self, data: &[u8]) -> Vec<u8> {
        let mut data = data.to_vec();
        for (theirs, ours) in &self.ports {
            let [theirs, ours] = [theirs, ours].map(|port| format!(":{port}").into_bytes());
            for start in 0..data.len() {
                let end = start + theirs.len();
                if data[start..].starts_with(&theirs)
                    && !data.get(end).is_some_and(u8::is_ascii_digit)
                {
                    data[start..end].copy_from_slice(&ours);
                }
            }
        }
        data
    }

    async fn until(&self, condition: impl FnMut(&History) -> bool) {
        self.history.subscribe().wait_for(condition).await.unwrap();
    }
}

impl Request {
    fn is_like(&self, other: &Request) -> bool {
        self.name == other.name && self.keys == other.keys
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name)?;
        if let Some(keys) = &self.keys {
            write!(f, " {keys:?}")?;
        }
        write!(f, " #{}", self.count)
    }
}
