//! The layer's own error responses, as problem details of RFC 9457. They are constant, so they leak
//! no host, key or customer.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LINK, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode, Uri};

use crate::LockError;

/// A reason why the layer responds in place of the handler.
#[derive(Clone, Copy)]
pub(super) enum Problem {
    KeyMissing,
    KeyInvalid,
    RequestUnreadable,
    ScopeMissing,
    InProgress,
    RequestTooLarge,
    KeyReused,
    OutcomeUnknown,
    InDoubt,
    ResponseNotSaved,
    Misconfigured,
    Unavailable,
}

impl Problem {
    /// Maps a lock error to a problem. Logs only a misconfiguration, because the lock manager has
    /// logged the other errors.
    pub(super) fn of(error: &LockError) -> Problem {
        match error {
            LockError::Busy { .. } => Problem::InProgress,
            LockError::DifferentRequest { .. } => Problem::KeyReused,
            LockError::Lost { .. } => Problem::OutcomeUnknown,
            LockError::InDoubt { .. } => Problem::InDoubt,
            LockError::UnreadableResult { .. } => Problem::ResponseNotSaved,
            _ if error.http_status() == StatusCode::SERVICE_UNAVAILABLE => Problem::Unavailable,
            _ => {
                report_mistake(error);
                Problem::Misconfigured
            }
        }
    }

    pub(super) fn response<B: From<Bytes>>(self, documentation: Option<&Uri>) -> Response<B> {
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

        let link = documentation.map(|url| format!(r#"<{url}>; rel="describedby""#));
        // A URI has no control characters, so it is valid in a header.
        if let Some(Ok(link)) = link.map(HeaderValue::try_from) {
            response.headers_mut().insert(LINK, link);
        }

        // Most handlers end within a second, so the rest of the holder's lease would be too long.
        if matches!(self, Problem::InProgress | Problem::Unavailable) {
            response
                .headers_mut()
                .insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }

        response
    }

    /// Returns the status, the suffix of `type`, and the title.
    fn describe(self) -> (u16, &'static str, &'static str) {
        match self {
            Problem::KeyMissing => (
                400,
                "key-missing",
                "This request needs an Idempotency-Key header.",
            ),
            Problem::KeyInvalid => (
                400,
                "key-invalid",
                "Send one Idempotency-Key of 1 to 255 visible ASCII characters.",
            ),
            Problem::RequestUnreadable => (
                400,
                "request-unreadable",
                "The body of the request could not be read.",
            ),
            Problem::ScopeMissing => (
                403,
                "scope-missing",
                "An Idempotency-Key needs an authenticated client.",
            ),
            Problem::InProgress => (
                409,
                "in-progress",
                "A request with this Idempotency-Key is still running. Try again.",
            ),
            Problem::RequestTooLarge => (
                413,
                "request-too-large",
                "The body of the request is too large.",
            ),
            Problem::KeyReused => (
                422,
                "key-reused",
                "This Idempotency-Key was used for a different request.",
            ),
            Problem::OutcomeUnknown => (
                500,
                "outcome-unknown",
                "The request was interrupted, and may have been processed.",
            ),
            Problem::InDoubt => (
                500,
                "in-doubt",
                "An earlier request with this Idempotency-Key may have been processed. It is not \
                 repeated.",
            ),
            Problem::ResponseNotSaved => (
                500,
                "response-not-saved",
                "The request may have been processed, but its response is not available. It is not \
                 repeated.",
            ),
            Problem::Misconfigured => (
                500,
                "misconfigured",
                "The request was not processed, because the server is misconfigured.",
            ),
            Problem::Unavailable => (
                503,
                "unavailable",
                "The request was not processed. Try again with the same Idempotency-Key.",
            ),
        }
    }
}

/// Logs a misconfiguration of the layer.
pub(super) fn report_mistake(error: &LockError) {
    tracing::error!(
        target: "distlock",
        %error,
        "`IdempotencyLayer` runs no request until this is fixed"
    );
}
