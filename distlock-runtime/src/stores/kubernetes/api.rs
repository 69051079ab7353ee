//! Requests for the Leases of one namespace.

use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::Value;
use tokio::time::timeout;

use super::Cluster;
use crate::LockError;
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::coordination::Reply;
use crate::stores::coordination::http2::{self, Http2, Response, UNPROCESSED};
use crate::stores::coordination::link::{Attempt, Connection, IoThread, Link, Task};
use crate::stores::coordination::target::Target;

/// The kubelet replaces a token long before it expires.
const TOKEN_AGE: Duration = Duration::from_secs(60);

pub(super) struct Api {
    pub(super) target: Arc<Target>,
    pub(super) namespace: String,
    token_file: Option<PathBuf>,
    token: Mutex<Option<(String, Time)>>,
    link: Link<Http2>,
    next_host: Arc<AtomicUsize>,
    thread: IoThread,
}

pub(super) struct Found {
    pub(super) object: Value,
    /// The server's time.
    pub(super) date: Option<SystemTime>,
}

impl Api {
    pub(super) fn new(Cluster { target, namespace, token_file }: Cluster) -> Result<Api, LockError> {
        let (thread, (token, next_host)) = (IoThread::start("distlock-kubernetes")?, Default::default());
        Ok(Api { target: Arc::new(target), namespace, token_file, token, link: Link::new(), next_host, thread })
    }

    pub(super) async fn connect(&self) -> Reply<()> {
        self.link.get(|attempt| self.begin(attempt)).await.map(drop)
    }

    /// Sends a request to the path of the Leases plus `rest`. Returns `None` if the Lease is missing, exists already or has changed.
    pub(super) async fn call(
        &self,
        method: Method,
        rest: &str,
        body: Option<Value>,
        time: Duration,
    ) -> Reply<Option<Found>> {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases{rest}", self.namespace);
        self.call_path(method, &path, body, time).await
    }

    pub(super) async fn version(&self, time: Duration) -> Reply<String> {
        let found = self.call_path(Method::GET, "/version", None, time).await?;
        let version = found.and_then(|found| Some(found.object.get("gitVersion")?.as_str()?.to_owned()));
        version.ok_or_else(|| StoreError::permanent(format!("{} tells no version", self.target)))
    }

    async fn call_path(&self, method: Method, path: &str, body: Option<Value>, time: Duration) -> Reply<Option<Found>> {
        let body = Bytes::from(body.map(|body| body.to_string()).unwrap_or_default());
        let mut response = self.send(&method, path, body.clone(), time).await?;
        if response.status == StatusCode::UNAUTHORIZED {
            *self.cached_token() = None;
            response = self.send(&method, path, body, time).await?;
        }
        let object: Option<Value> = serde_json::from_slice(&response.body).ok();
        let detail = |path| object.as_ref().and_then(|status| status.pointer(path)?.as_str());
        match (response.status.as_u16(), &object) {
            (404 | 409, _) if detail("/details/kind").is_some_and(|kind| kind != "namespaces") => Ok(None),
            (200..300, Some(object)) => {
                let date =
                    response.headers.get("date").and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
                Ok(Some(Found { object: object.clone(), date }))
            }
            _ => Err(explain(&self.target, response.status, detail("/message").unwrap_or("no reason"))),
        }
    }

    async fn send(&self, method: &Method, path: &str, body: Bytes, time: Duration) -> Reply<Response> {
        let begin = Time::now();
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        loop {
            let connection = self.link.get_within(time, &self.target, |attempt| self.begin(attempt)).await?;
            let mut request = connection.client.request(method.clone(), path).header("content-type", kind);
            if let Some(token) = self.token(time).await? {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let response = connection.within(time, connection.client.call(request, body.clone())).await?;
            // The server ends a connection after a 401. After an error of its own, another server may do better.
            let is_usable = |status: StatusCode| status != StatusCode::UNAUTHORIZED && !status.is_server_error();
            if !response.as_ref().is_ok_and(|response| is_usable(response.status)) {
                connection.retire();
            }
            if !response.as_ref().is_err_and(|why| why == UNPROCESSED) || Time::now().saturating_since(begin) >= time {
                let broke = |why| format!("the connection to {} broke ({why})", connection.name);
                return response.map_err(|why| StoreError::interrupted(broke(why)));
            }
        }
    }

    /// One request refreshes an old token. If that fails or takes long, the old one is used: only a 401 says that it has expired.
    async fn token(&self, time: Duration) -> Reply<Option<String>> {
        let (now, old) = (Time::now(), self.cached_token().clone());
        let new = match old {
            Some((token, read)) if now.saturating_since(read) < TOKEN_AGE => return Ok(Some(token)),
            Some((token, _)) => {
                *self.cached_token() = Some((token.clone(), now));
                timeout(time / 2, self.read_token()).await.ok().and_then(Result::ok).flatten().or(Some(token))
            }
            None => self.read_token().await?,
        };
        *self.cached_token() = new.clone().map(|token| (token, now));
        Ok(new)
    }

    /// The token of the callback, or else of the file.
    async fn read_token(&self) -> Reply<Option<String>> {
        let unreadable = |error| {
            StoreError::permanent(format!("the file of `token_file`, or the pod's token, can't be read: {error}"))
        };
        let token = match (self.target.credentials.fetch(self.target.connect_timeout).await?, &self.token_file) {
            (Some(credentials), _) => credentials.password,
            (None, Some(file)) => std::fs::read_to_string(file).map_err(unreadable)?,
            (None, None) => return Ok(None),
        };
        Ok(Some(token.trim_start_matches('\u{feff}').trim().trim_start_matches("Bearer ").to_owned()))
    }

    fn cached_token(&self) -> MutexGuard<'_, Option<(String, Time)>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, attempt: Attempt<Http2>) {
        self.thread.runtime.spawn(connect(attempt, self.target.clone(), self.next_host.clone()));
    }
}

/// The TLS handshake shows that a server is alive.
async fn connect(attempt: Attempt<Http2>, target: Arc<Target>, next_host: Arc<AtomicUsize>) {
    match http2::connect(&target, &next_host, async |http, name| Ok(Connection::new(http, name))).await {
        Ok((connection, driver)) => {
            let _task = Task::of(&driver);
            attempt.serve(connection, driver).await;
        }
        Err(error) => attempt.fail(error),
    }
}

fn explain(name: &Target, status: StatusCode, message: &str) -> StoreError {
    let text = format!("{name} answered {status}: {message}");
    match status.as_u16() {
        401 => StoreError::permanent(format!("{text}; the token is wrong or has expired")),
        403 if message.contains("system:anonymous") => {
            StoreError::permanent(format!("{text}; no token was sent, so check `token_file`"))
        }
        403 if message.contains("cannot") => {
            StoreError::permanent(format!("{text}; a Role must grant get, list, create, patch and delete on `leases`"))
        }
        429 => StoreError::transient(text),
        400..500 => StoreError::permanent(text),
        _ => StoreError::unanswered(text),
    }
}
