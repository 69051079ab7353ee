//! The layer's own error responses, in the problem details format of RFC 9457.
//!
//! The responses are constant, so they can't leak information about hosts, keys or customers.

use axum_core::response::IntoResponse;
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, LINK};
use http::{HeaderValue, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Collected};

use crate::LockError;

/// A reason why the layer responds in place of the handler.
#[derive(Clone, Copy)]
pub(super) enum Problem {
    KeyMissing,
    KeyInvalid,
    RequestUnreadable,
    ScopeMissing,
    RequestTooLarge,
    ResponseNotSaved,
    LeftInDoubt,
    Misconfigured,
}

impl Problem {
    pub(super) fn response<B: From<Bytes>>(self) -> Response<B> {
        let (status, kind, title) = self.describe();
        let body =
            format!(r#"{{"type":"urn:distlock:{kind}","title":"{title}","status":{status}}}"#);

        let mut response = Response::new(Bytes::from(body).into());
        *response.status_mut() =
            StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        response.headers_mut().insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );

        response
    }

    /// Returns the status, the suffix of `type`, and the title.
    fn describe(self) -> (u16, &'static str, &'static str) {
        match self {
            Problem::KeyMissing => (
                400,
                "key-missing",
                "This request requires an Idempotency-Key header.",
            ),
            Problem::KeyInvalid => (
                400,
                "key-invalid",
                "The Idempotency-Key header must appear exactly once and contain 1 to 255 visible \
                 ASCII characters.",
            ),
            Problem::RequestUnreadable => (
                400,
                "request-unreadable",
                "The request body could not be read.",
            ),
            Problem::ScopeMissing => (
                403,
                "scope-missing",
                "Authentication is required to use an Idempotency-Key.",
            ),
            Problem::RequestTooLarge => {
                (413, "request-too-large", "The request body is too large.")
            }
            Problem::ResponseNotSaved => (
                500,
                "response-not-saved",
                "The request may have been processed, but its response is not available. The \
                 request will not be processed again.",
            ),
            Problem::LeftInDoubt => (
                500,
                "in-doubt",
                "The request failed but may have been partly processed, so it will not be \
                 processed again.",
            ),
            Problem::Misconfigured => (
                500,
                "misconfigured",
                "The request was not processed because the server is misconfigured.",
            ),
        }
    }
}

/// Converts a lock error into a response with the inner service's body type.
pub(super) async fn of_lock_error<B: From<Bytes>>(error: LockError) -> Response<B> {
    // Even `InvalidKey` is a server misconfiguration here. The client's key is hashed, so only the
    // layer's name can make the lock key invalid.
    if let LockError::InvalidKey { .. }
    | LockError::InvalidOption { .. }
    | LockError::WouldDeadlock { .. } = error
    {
        report_mistake(&error);
        return Problem::Misconfigured.response();
    }

    // The body is in memory, so reading it can't fail.
    let (head, body) = error.into_response().into_parts();
    let body = body.collect().await.map(Collected::to_bytes);
    Response::from_parts(head, body.unwrap_or_default().into())
}

/// Turns the response for a retryable [`LockError`] into an `in-doubt` response. The status and
/// body are replaced, because both would tell the client to retry. Anything that middleware added
/// is preserved.
pub(super) fn in_doubt_instead_of<B: From<Bytes>>(response: Response<B>) -> Response<B> {
    let (mut head, _) = response.into_parts();
    let (problem, body) = Problem::LeftInDoubt.response().into_parts();

    head.status = problem.status;
    head.headers.remove(CONTENT_LENGTH);
    head.headers.remove(CONTENT_ENCODING);
    Response::from_parts(head, body)
}

/// Adds a link to the API's documentation to an error response.
pub(super) fn add_link<B>(response: &mut Response<B>, documentation: &Uri) {
    // This conversion always succeeds, because a URI can't contain control characters.
    if let Ok(link) = format!(r#"<{documentation}>; rel="describedby""#).try_into() {
        response.headers_mut().insert(LINK, link);
    }
}

/// Logs a misconfiguration of the layer.
pub(super) fn report_mistake(error: &LockError) {
    tracing::error!(
        target: "distlock",
        %error,
        "`IdempotencyLayer` is misconfigured; the requests that it protects will fail until this \
         error is fixed"
    );
}
