//! Sends requests to the API server, and handles the bearer token, retries and throttling.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::request::Builder;
use http::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Cluster;
use super::client::Client;
use super::creations::Creations;
use super::throttle::Throttle;
use crate::LockError;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::task::IoThread;
use crate::builtin::Result;
use crate::builtin::net::http2::{Broken, Response};
use crate::builtin::net::link::{Connection, Link};
use crate::builtin::net::target::Target;
use crate::builtin::sweeping::Sweeping;
use crate::store::{Cause, StoreError};

/// The age at which the token is read again. The kubelet replaces a token long before it expires.
const MAX_TOKEN_AGE: Duration = Duration::from_secs(60);

/// A request is retried only if at least this much of its timeout remains.
const MIN_RETRY_TIME: Duration = Duration::from_millis(100);

/// A reply's `Date` is ignored if it is this long after 1970 (a thousand years) or later.
const MAX_DATE: Duration = Duration::from_hours(1_000 * 365 * 24);

/// The advice included in an error about a missing permission.
pub(super) const ROLE: &str = "the user's Role must grant `create` on `leases`, and `get`, \
    `patch` and `delete` on each key's Lease (and on the `distlock-tokens` Lease if you use \
    fencing tokens)";

const THROTTLED: &str =
    "requests are being throttled by Kubernetes API Priority and Fairness or by a proxy";

/// The client for the Leases of one namespace.
pub(super) struct Kubernetes {
    pub(super) cluster: Arc<Cluster>,
    pub(super) rights: Mutex<Rights>,
    /// The bearer token, and when its last refresh started.
    token: Mutex<Option<(String, Time)>>,
    pub(super) link: Link<Client>,
    pub(super) creations: Arc<Creations>,
    throttle: Throttle,
    /// The `Date` header of the last successful reply, and when the reply arrived.
    date: Mutex<Option<(SystemTime, Time)>>,
    pub(super) sweeping: Sweeping,
    /// The thread that drives the connections.
    thread: IoThread,
}

/// What we know about our user's permission to renew and release Leases.
#[derive(Default)]
pub(super) enum Rights {
    /// The store hasn't connected yet.
    #[default]
    Unread,
    /// The server has listed all RBAC rules of our user.
    Rules(Vec<Value>),
    /// Our permissions cover every Lease. The server didn't list a complete set of RBAC rules, but
    /// it allowed dry runs on a test Lease that no Role mentions by name.
    All,
    /// Each Lease must be tested before its first use, and the set contains those that have passed.
    ///
    /// The server didn't list a complete set of RBAC rules, and rejected dry runs on a test Lease,
    /// so the Role might cover only specific Leases.
    Tried(BTreeSet<String>),
}

/// An object that the API server has returned, usually a Lease.
pub(super) struct Found {
    pub(super) object: Value,
    /// The server's time, from the reply's `Date` header.
    pub(super) date: Option<SystemTime>,
}

/// A request without its path.
pub(super) struct Call {
    method: Method,
    body: Bytes,
    /// The timeout, including retries and pauses.
    time: Duration,
    /// Whether the request is part of a renewal or release, which throttling may delay but not
    /// reject.
    is_of_holder: bool,
    /// The caller's lock token, if this request acquires the Lease.
    new_holder: Option<String>,
}

impl Found {
    /// Returns the string at a JSON pointer.
    pub(super) fn text(&self, path: &str) -> Option<&str> {
        self.object.pointer(path)?.as_str()
    }

    /// Returns the annotation `distlock/<name>`.
    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.text(&format!("/metadata/annotations/distlock~1{name}"))
    }
}

impl Call {
    pub(super) fn of_holder(self, is_of_holder: bool) -> Call {
        Call {
            is_of_holder,
            ..self
        }
    }

    /// Marks the request as an acquisition by the caller with `token`, unless `token` is `None`.
    pub(super) fn acquiring(self, token: Option<&str>) -> Call {
        Call {
            new_holder: token.map(str::to_owned),
            ..self
        }
    }

    pub(super) fn get(time: Duration) -> Call {
        Call {
            method: Method::GET,
            body: Bytes::new(),
            time,
            is_of_holder: false,
            new_holder: None,
        }
    }

    pub(super) fn with_body(method: Method, body: &Value, time: Duration) -> Call {
        Call {
            method,
            body: body.to_string().into(),
            ..Call::get(time)
        }
    }
}

impl Kubernetes {
    pub(super) fn new(cluster: Cluster) -> Result<Kubernetes, LockError> {
        let thread = IoThread::start("distlock-kubernetes")
            .map_err(|error| LockError::no_thread("the store", &error))?;

        let cluster = Arc::new(cluster);
        let (runtime, shared) = (thread.runtime.clone(), cluster.clone());
        let link = Link::new(cluster.target.to_string(), move |attempt| {
            runtime.spawn(shared.clone().serve(attempt));
        });

        Ok(Kubernetes {
            cluster,
            rights: Mutex::default(),
            token: Mutex::default(),
            link,
            creations: Arc::default(),
            throttle: Throttle::default(),
            date: Mutex::default(),
            sweeping: Sweeping::default(),
            thread,
        })
    }

    /// Sends a request to the path of the Leases, followed by `rest`. Returns `None` if the Lease
    /// is missing, exists already or has changed.
    pub(super) async fn call(&self, rest: &str, call: Call) -> Result<Option<Found>> {
        self.call_path(&self.cluster.path(rest), call).await
    }

    /// Returns the later of our time and the server's. A result's expiry is measured from this
    /// time, so that a single clock that is behind can't make the result expire early.
    pub(super) fn latest_time(&self) -> SystemTime {
        let date = *self.date.lock();
        let of_server = date.and_then(|(date, arrived)| date.checked_add(arrived.age()));
        let now = SystemTime::now();
        of_server.map_or(now, |time| time.max(now))
    }

    pub(super) async fn server_version(&self, time: Duration) -> Result<String> {
        let found = self.call_path("/version", Call::get(time)).await?;
        let version = found.and_then(|found| found.text("/gitVersion").map(str::to_owned));
        version.ok_or_else(|| {
            StoreError::permanent(format!(
                "{} did not report its version",
                self.cluster.target
            ))
        })
    }

    /// Watches a Lease, and notifies `wakeup` when the watch starts and on each change. Returns the
    /// HTTP status when the watch finishes, or `None` if it failed without a status.
    pub(super) async fn watch_lease(
        &self,
        name: &str,
        wakeup: &Notify,
        time: Duration,
    ) -> Option<StatusCode> {
        sleep(self.throttle.pause()).await;
        let connection = self.link.get().await.ok()?;

        // With `resourceVersion=0`, the server starts the watch on its cache before it replies, so
        // we can't miss a change that happens after the reply.
        let path = self.cluster.path(&format!(
            "?watch=1&resourceVersion=0&fieldSelector=metadata.name%3D{name}"
        ));
        let token = self.token(time).await.ok()?;
        let request = self
            .cluster
            .request(&connection, &Method::GET, &path, token);

        let (status, headers) = connection.watch(request, || wakeup.notify_one()).await?;
        self.throttle.record(status, &headers);
        Some(status)
    }

    /// Like [`call`](Self::call), for any path of the API.
    pub(super) async fn call_path(&self, path: &str, call: Call) -> Result<Option<Found>> {
        let mut response = self.send(path, &call).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            // The token may have been rotated. Read it again, and retry once.
            *self.token.lock() = None;
            response = self.send(path, &call).await?;
        }

        let found = parse(&self.cluster.target, &response)?;
        // Ignore far-future dates. Near the year 9999, a result's expiry wouldn't fit in RFC 3339.
        let date = found.as_ref().and_then(|found| found.date);
        if let Some(date) = date.filter(|date| *date < SystemTime::UNIX_EPOCH + MAX_DATE) {
            *self.date.lock() = Some((date, Time::now()));
        }
        Ok(found)
    }

    /// Sends a request. Retries while time is left, if the server hasn't processed the request or
    /// has replied with 429.
    async fn send(&self, path: &str, call: &Call) -> Result<Response> {
        let deadline = Time::after(call.time);
        let mut time = call.time;
        let mut pause = Duration::ZERO;
        loop {
            time -= self.await_retry_after(call.is_of_holder, time).await?;

            let connection = self.link.get_within(time).await?;
            let token = self.token(time).await?;
            let request = self.cluster.request(&connection, &call.method, path, token);
            let response = self.exchange(&connection, request, call, time).await?;

            // Retire the connection after a 401, because the server closes it, and after a 5xx,
            // because another server may be healthy.
            let is_usable = |status: StatusCode| {
                status != StatusCode::UNAUTHORIZED && !status.is_server_error()
            };
            if !response
                .as_ref()
                .is_ok_and(|response| is_usable(response.status()))
            {
                connection.retire();
            }

            let may_retry = match &response {
                Ok(response) => {
                    self.throttle.record(response.status(), response.headers());
                    response.status() == StatusCode::TOO_MANY_REQUESTS
                }
                Err(broken) => broken.is_unprocessed,
            };
            time = deadline.remaining().saturating_sub(pause);
            if !may_retry || time < MIN_RETRY_TIME {
                return response.map_err(|broken| broken.explain(&connection.name));
            }

            // A draining proxy may turn away the request on each new connection.
            sleep(pause).await;
            pause = (2 * pause).max(Duration::from_millis(10));
        }
    }

    /// Sends a request once, and waits at most `time` for its reply.
    ///
    /// # Cancel safety
    ///
    /// An acquisition keeps running after `time` has elapsed, and even if this future is dropped.
    /// See `creations` for the reason.
    async fn exchange(
        &self,
        connection: &Arc<Connection<Client>>,
        request: Builder,
        call: &Call,
        time: Duration,
    ) -> Result<Result<Response, Broken>> {
        let body = call.body.clone();
        let Some(token) = &call.new_holder else {
            return connection
                .within(time, connection.call(request, body))
                .await;
        };

        let creation = self.creations.begin(token);
        let own_time = time.max(self.cluster.target.command_timeout);
        let used = connection.clone();
        let task = self.thread.runtime.spawn(async move {
            let response = used.within(own_time, used.call(request, body)).await;
            // After a 5xx, the server may still apply the request.
            if matches!(&response, Ok(Ok(response)) if !response.status().is_server_error()) {
                creation.answered();
            }
            response
        });

        match timeout(time, task).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Err(StoreError::unanswered(
                "the store's background thread has stopped",
            )),
            Err(_) => Err(connection.timed_out(time)),
        }
    }

    /// Sleeps for the pause that the server has requested, and returns the time slept.
    ///
    /// If the pause is longer than half of `time`, the request fails. A holder can't postpone its
    /// renewal or release, so it sleeps for half of `time` instead and then continues.
    async fn await_retry_after(&self, is_of_holder: bool, time: Duration) -> Result<Duration> {
        let asked = self.throttle.pause();
        if asked > time / 2 && !is_of_holder {
            let seconds = asked.as_secs() + 1;
            let text = format!(
                "{} asked this client to back off, so requests are paused for another \
                 {seconds}s; {THROTTLED}",
                self.cluster.target
            );
            return Err(StoreError::transient(text));
        }

        let pause = asked.min(time / 2);
        if !pause.is_zero() {
            sleep(pause).await;
        }
        Ok(pause)
    }

    /// Returns the bearer token, and refreshes it if it is old. If the refresh fails or is slow,
    /// the old token is used: only a 401 proves that it has expired.
    async fn token(&self, time: Duration) -> Result<Option<String>> {
        let now = Time::now();
        let old = self.token.lock().clone();
        let new = match old {
            Some((token, read)) if now.saturating_since(read) < MAX_TOKEN_AGE => {
                return Ok(Some(token));
            }
            Some((token, _)) => {
                // Reset the age first, so that concurrent requests don't refresh the token, too.
                *self.token.lock() = Some((token.clone(), now));
                match timeout(time / 2, self.cluster.read_token()).await {
                    Ok(Ok(Some(new))) => Some(new),
                    _ => Some(token),
                }
            }
            None => self.cluster.read_token().await?,
        };

        *self.token.lock() = new.clone().map(|token| (token, now));
        Ok(new)
    }
}

/// Returns the object in a reply, or `None` if the Lease is missing, exists already or has changed.
pub(super) fn parse(server: &Target, response: &Response) -> Result<Option<Found>> {
    let date = response
        .headers()
        .get("date")
        .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    let found = serde_json::from_slice(response.body())
        .ok()
        .map(|object| Found { object, date });

    let detail = |path| found.as_ref()?.text(path);
    match response.status().as_u16() {
        // These statuses normally mean that the Lease is missing, exists already or has changed.
        // Treat them as errors if the namespace is missing, or if the reply doesn't say which kind
        // of object it refers to.
        404 | 409 if detail("/details/kind").is_some_and(|kind| kind != "namespaces") => Ok(None),
        200..300 if found.is_some() => Ok(found),
        _ => Err(explain(
            server,
            response.status(),
            detail("/message").unwrap_or("no reason given"),
        )),
    }
}

/// Converts an error status to a `StoreError`, with a fix where one is known. After a 5xx, or a
/// status that only a proxy sends, such as 408 or 499, the request may have been applied.
fn explain(name: &Target, status: StatusCode, message: &str) -> StoreError {
    let text = format!("{name} answered {status}: {message}");
    let with_fix = |fix| StoreError::permanent(format!("{text}; {fix}"));
    match status.as_u16() {
        401 => with_fix("the bearer token is invalid or has expired"),
        403 if message.contains("system:anonymous") => {
            with_fix("no bearer token was sent, so check the URL's `token_file` parameter")
        }
        403 if message.contains("cannot list") => {
            with_fix("this operation requires a Role that grants `list` on `leases`")
        }
        403 if message.contains("cannot") => with_fix(ROLE).because(Cause::Forbidden),
        403 if message.contains("exceeded quota") => {
            with_fix("raise the namespace's ResourceQuota for Leases").because(Cause::Full)
        }
        429 => StoreError::transient(format!("{name} answered {status}: {THROTTLED}")),
        400..=407 | 409..=417 | 421..=431 => StoreError::permanent(text),
        _ => StoreError::unanswered(text),
    }
}
