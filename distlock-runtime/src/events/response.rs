//! Converts a `LockError` into an HTTP response, and logs its cause.
//!
//! The response bodies are problem details, as defined in RFC 9457. They are constant, so they
//! can't leak a host, a key or a customer's identity.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum_core::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use tracing::{error, field, info};

use crate::LockError;

/// The problem type that is used for any mistake in the program.
const MISCONFIGURED: &str = "misconfigured";

/// Whether any lock manager hides keys from the log. The flag is global, because an error doesn't
/// record which lock manager it came from.
static HIDES_KEYS: AtomicBool = AtomicBool::new(false);

/// Converts the error into an HTTP response, in the same way as `http::IdempotencyLayer`.
///
/// The response has the error's [status](LockError::http_status) and
/// [`Retry-After`](LockError::retry_after) header. The body is `application/problem+json`, and
/// doesn't reveal any keys or hosts. Middleware can find the error in the response's extensions, as
/// an `Arc<LockError>`.
///
/// The cause is logged at error level if it is a mistake in the program, and at info level
/// otherwise.
impl IntoResponse for LockError {
    fn into_response(self) -> Response {
        let status = self.http_status();
        let (kind, title) = describe(&self);
        log_cause(&self, kind);

        let body =
            format!(r#"{{"type":"urn:distlock:{kind}","title":"{title}","status":{status}}}"#);

        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let pause = self
            .retry_after()
            .map(|pause| [(RETRY_AFTER, pause.as_secs())]);
        let content_type = [(CONTENT_TYPE, "application/problem+json")];
        let mut response = (status, content_type, pause, body).into_response();
        response.extensions_mut().insert(Arc::new(self));
        response
    }
}

/// Stops `into_response` from logging error messages, because they contain keys. Only the kind of
/// error is logged from then on.
pub(crate) fn hide_keys() {
    HIDES_KEYS.store(true, Ordering::Relaxed);
}

fn log_cause(cause: &LockError, problem: &str) {
    const TEXT: &str = "responding to an HTTP request with a lock error";

    let (status, kind) = (cause.http_status(), cause.label());
    let shows_keys = !HIDES_KEYS.load(Ordering::Relaxed);
    let error = shows_keys.then(|| field::display(cause));

    // Only a misconfiguration needs error level. The lock manager has already logged an outage, a
    // lost lock or an in-doubt key at the appropriate level.
    if problem == MISCONFIGURED {
        error!(target: "distlock", status, kind, error, "{TEXT}");
    } else {
        info!(target: "distlock", status, kind, error, "{TEXT}");
    }
}

/// Returns the last part of the `type` field, and the `title` field, for the error's response body.
fn describe(error: &LockError) -> (&'static str, &'static str) {
    match (error.http_status(), error) {
        (400, LockError::InvalidTicket { .. }) => ("ticket-invalid", "The ticket is malformed."),
        (410, _) => (
            "ticket-spent",
            "The ticket has already been used, or has expired.",
        ),
        (400, _) => (
            "key-invalid",
            "An ID in the request is empty, too long or not allowed.",
        ),
        (404, _) => ("unknown-job", "There is no such job."),
        (409, _) => ("in-progress", "The resource is in use. Try again."),
        (422, _) => (
            "key-reused",
            "This ID or Idempotency-Key was already used for a different request.",
        ),
        (503, _) => (
            "unavailable",
            "The service is unavailable. Send the same request again.",
        ),
        (_, LockError::Lost { .. }) => (
            "outcome-unknown",
            "The request was interrupted and may have been processed.",
        ),
        (_, LockError::InDoubt { .. }) => (
            "in-doubt",
            "An earlier attempt at this request may have been processed, so the request will not \
             be processed again.",
        ),
        (_, LockError::UnreadableResult { .. }) => (
            "response-not-saved",
            "The request may have been processed, but its response is not available. The request \
             will not be processed again.",
        ),
        _ => (
            MISCONFIGURED,
            "The request failed because the server is misconfigured.",
        ),
    }
}
