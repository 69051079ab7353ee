//! The service's errors and their HTTP responses.

use std::time::Duration;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use distlock::LockError;
use serde_json::json;

use crate::provider::Unreachable;
use crate::store;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The lock couldn't be acquired, or was lost.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The provider definitely didn't charge the card.
    #[error("the payment provider didn't charge the card: {0}")]
    NotCharged(String),
    /// The provider didn't respond, so the card may or may not have been charged.
    #[error("the payment provider didn't confirm the charge: {0}")]
    NoAnswer(String),
    /// The request for the provider's list of charges failed.
    #[error(transparent)]
    Provider(#[from] Unreachable),
    /// The order or path doesn't exist.
    #[error("{0} not found")]
    NotFound(&'static str),
    /// A value in the request is invalid.
    #[error("{0}")]
    Invalid(&'static str),
    /// The request's body can't be parsed.
    #[error("{why}")]
    Unreadable {
        /// The HTTP status: 415 for a wrong content type, 413 for a body that is too large, or 422.
        status: StatusCode,
        /// The parser's error message.
        why: String,
    },
    /// The request timed out and was cancelled. Its work may be partly or fully done.
    #[error("the request timed out, but some or all of its work may have been done")]
    TimedOut,
    /// The payment task panicked.
    #[error("the payment was interrupted by an internal error")]
    Stopped,
    /// A database error.
    #[error("database error: {0}")]
    Store(#[from] sqlx::Error),
}

impl Error {
    /// Returns a short name for the error, which is used in metrics and responses.
    pub fn kind(&self) -> &'static str {
        match self {
            Error::Lock(LockError::Busy { .. }) => "busy",
            Error::Lock(LockError::Lost { .. }) => "lost",
            Error::Lock(error) if error.http_status() == 422 => "different_request",
            Error::Lock(LockError::InDoubt { .. }) => "in_doubt",
            Error::Lock(_) => "lock",
            Error::NotCharged(_) => "not_charged",
            Error::NoAnswer(_) => "no_answer",
            Error::Provider(_) => "provider",
            Error::NotFound(_) => "not_found",
            Error::Invalid(_) | Error::Unreadable { .. } => "invalid",
            Error::TimedOut => "timed_out",
            Error::Stopped => "stopped",
            Error::Store(_) => "database",
        }
    }

    /// Returns the HTTP status. `IdempotencyLayer` saves and replays any 404, and any 409 without
    /// `Retry-After`, so those responses are reserved for permanent errors.
    pub fn status(&self) -> StatusCode {
        match self {
            // A lost lock maps to 503 below, because a retry will find out whether the work was
            // done.
            Error::Lock(error) if !error.is_lost() => StatusCode::from_u16(error.http_status())
                .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            Error::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Error::Lock(_) | Error::TimedOut => StatusCode::SERVICE_UNAVAILABLE,
            Error::Unreadable { status, .. } => *status,
            Error::NotCharged(_) | Error::Provider(_) => StatusCode::BAD_GATEWAY,
            Error::NoAnswer(_) => StatusCode::GATEWAY_TIMEOUT,
            Error::NotFound(_) => StatusCode::NOT_FOUND,
            Error::Store(why) if store::is_away(why) => StatusCode::SERVICE_UNAVAILABLE,
            Error::Store(_) | Error::Stopped => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Returns the message to send to the client. The full error is only logged, because it can
    /// identify hosts, processes and customers.
    fn message(&self) -> String {
        match self {
            Error::Lock(LockError::Busy { .. }) => {
                "this resource is locked by another request; try again later".to_owned()
            }
            Error::Lock(LockError::InDoubt { .. }) => {
                "an earlier payment for this order may still go through; try again later".to_owned()
            }
            Error::Lock(LockError::InvalidKey { .. }) => {
                "a value in the request is empty or too long".to_owned()
            }
            Error::Lock(error) if error.http_status() == 422 => {
                "this request doesn't match an earlier request with the same key".to_owned()
            }
            Error::NoAnswer(_) => "the payment provider didn't confirm the charge".to_owned(),
            Error::Lock(_) | Error::Provider(_) | Error::Store(_) => {
                "the service is temporarily unavailable; try again later".to_owned()
            }
            Error::NotCharged(_)
            | Error::NotFound(_)
            | Error::Invalid(_)
            | Error::Unreadable { .. }
            | Error::TimedOut
            | Error::Stopped => self.to_string(),
        }
    }

    /// Returns how long the client should wait before it retries, if that is known.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Error::Lock(error) => error.retry_after(),
            // Retry soon, because the provider may already list the charge.
            Error::NoAnswer(_) => Some(Duration::from_secs(1)),
            Error::NotCharged(_)
            | Error::Provider(_)
            | Error::NotFound(_)
            | Error::Invalid(_)
            | Error::Unreadable { .. }
            | Error::TimedOut
            | Error::Stopped
            | Error::Store(_) => None,
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        if self.status().is_server_error() {
            tracing::warn!(kind = self.kind(), error = %self, "request failed");
        }

        let body = json!({ "kind": self.kind(), "error": self.message() });
        let mut response = (self.status(), Json(body)).into_response();
        if let Some(after) = self.retry_after() {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from(after.as_secs()));
        }

        response
    }
}

#[cfg(test)]
mod tests {
    use sqlx::{AnyConnection, Connection as _, Executor as _};

    use super::*;

    #[tokio::test]
    async fn a_busy_database_returns_503_and_invalid_sql_returns_500() {
        sqlx::any::install_default_drivers();
        let folder = tempfile::tempdir().unwrap();
        let url = format!(
            "sqlite:{}?mode=rwc",
            folder.path().join("orders.db").display()
        );
        let mut busy = AnyConnection::connect(&url).await.unwrap();
        busy.execute(sqlx::raw_sql("BEGIN IMMEDIATE"))
            .await
            .unwrap();
        let mut other = AnyConnection::connect(&url).await.unwrap();
        let mut status =
            async |sql| Error::Store(other.execute(sqlx::raw_sql(sql)).await.unwrap_err()).status();
        let seen = [
            status("PRAGMA busy_timeout = 0; BEGIN IMMEDIATE").await,
            status("SELECT nonsense").await,
        ];
        assert_eq!(
            seen,
            [
                StatusCode::SERVICE_UNAVAILABLE,
                StatusCode::INTERNAL_SERVER_ERROR
            ]
        );
    }

    #[tokio::test]
    async fn client_errors_hide_the_lock_holder_and_the_store_address() {
        let locks = distlock::LockManager::builder()
            .url("memory://")
            .owner("web-1/3121")
            .build()
            .await
            .unwrap();
        let _held = locks.lock("order:42").acquire().await.unwrap();
        let busy = Error::from(locks.lock("order:42").acquire().await.unwrap_err());
        let away = Error::from(
            distlock::LockManager::connect("redis://127.0.0.1:1")
                .await
                .unwrap_err(),
        );
        assert!(busy.to_string().contains("web-1/3121") && away.to_string().contains("127.0.0.1"));
        assert!(!busy.message().contains("web-1") && !away.message().contains("127.0.0.1"));
    }
}
